"""The open data system for next-scale-prediction models.

    recipe = nextscale.load_recipe("photos.yaml", {"documents.level": 512})
    result = nextscale.run(recipe, until="pack")
    nextscale.connect(recipe).sql("SELECT topic, count(*) FROM scores GROUP BY ALL").df()
    packs = nextscale.open_packs(result.packs)

``__init__.pyi`` lists all public names. Each is imported when it is first used, so that reading
packs does not need DuckDB, and queries do not need Ray.
"""

import lazy_loader

__version__ = "0.1.0"

_import_name, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __getattr__(name: str) -> object:
    from nextscale.infra.user_errors import explain_errors

    with explain_errors():  # names the extra of a missing package
        return _import_name(name)

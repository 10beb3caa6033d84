"""The recipe of a mixture: packs with documents of several datasets, in shares of tokens."""

from dataclasses import dataclass, field

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost_model import TRAINED
from nextscale.pipelines.recipes.recipe import PackOptions, check_unique
from nextscale.pipelines.sources.source import check_name
from nextscale.tokenize_offline.protocol import NamedTokenizer
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


@dataclass(frozen=True, kw_only=True)
class MixtureComponent:
    """Documents of one tokens table."""

    name: str
    tokens: str  # name of the table, such as ``photos-512``
    share: float  # of all tokens, relative to the shares of the other components
    tasks: tuple[str, ...] = ()  # tasks to include; empty: all
    max_epochs: int = 1  # maximum number of passes over the documents to reach the share
    noise_variants: int = 1  # tables with different noise, used in turn by repeated documents

    def __post_init__(self) -> None:
        check_positive(self, "share")
        check_range(self, ("max_epochs", "noise_variants"), 1)


@dataclass(frozen=True, kw_only=True)
class Mixture(PackOptions):
    """The recipe of ``packs/<name>``, a mixture of the tokens tables of one workspace."""

    name: str
    workspace: str  # a folder or an s3:// prefix
    components: tuple[MixtureComponent, ...]
    num_tokens: int | None = None  # of all packs; null: as many as shares and max_epochs allow
    # That of the datasets. Its codebook is stored with the packs.
    tokenizer: NamedTokenizer = field(default_factory=Nextscale)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_name("name", self.name)
        if not self.components:
            raise ConfigError("components is empty: list at least one")
        check_unique("component", (component.name for component in self.components))
        check_range(self, ("num_tokens",), 1)
        if self.cost_model == TRAINED:
            raise ConfigError("cost_model is `trained`, but a mixture has no model: name a preset")

    @property
    def storage(self) -> Storage:
        return Storage(self.workspace)

"""The public names of the package. `__init__.py` imports each when it is first used."""

from .infra.errors import ConfigError as ConfigError
from .infra.errors import ConfirmationError as ConfirmationError
from .infra.errors import MissingExtraError as MissingExtraError
from .infra.errors import NextscaleError as NextscaleError
from .infra.errors import PackError as PackError
from .infra.errors import PluginError as PluginError
from .infra.errors import StorageError as StorageError
from .infra.errors import WorkerError as WorkerError
from .infra.errors import WorkspaceBusyError as WorkspaceBusyError
from .infra.image.pixels import images_of as images_of
from .infra.sequence.layout import layout as layout
from .infra.tables.accounting import Prices as Prices
from .operators.models.image_features import ImageFeatures as ImageFeatures
from .operators.operator import Operator as Operator
from .packing.packs import open_packs as open_packs
from .packing.reader import PackStream as PackStream
from .packing.strategies import Packing as Packing
from .pipelines.api import connect as connect
from .pipelines.api import score_images as score_images
from .pipelines.api import score_texts as score_texts
from .pipelines.decisions.balance import Balance as Balance
from .pipelines.decisions.decide import Decide as Decide
from .pipelines.decisions.rules import Rule as Rule
from .pipelines.duplicates.find import Duplicates as Duplicates
from .pipelines.duplicates.find import TextDuplicates as TextDuplicates
from .pipelines.engine.pool import Pool as Pool
from .pipelines.recipes.images import Captions as Captions
from .pipelines.recipes.images import ImageDocuments as ImageDocuments
from .pipelines.recipes.images import ImageRecipe as ImageRecipe
from .pipelines.recipes.load import load_recipe as load_recipe
from .pipelines.recipes.pairs import PairRecipe as PairRecipe
from .pipelines.recipes.recipe import Cluster as Cluster
from .pipelines.recipes.recipe import Downloads as Downloads
from .pipelines.recipes.recipe import Generate as Generate
from .pipelines.recipes.recipe import Pack as Pack
from .pipelines.recipes.recipe import Recipe as Recipe
from .pipelines.recipes.recipe import ScoreGroup as ScoreGroup
from .pipelines.recipes.recipe import Tokenize as Tokenize
from .pipelines.recipes.texts import TextRecipe as TextRecipe
from .pipelines.recipes.videos import VideoRecipe as VideoRecipe
from .pipelines.recipes.web import WebRecipe as WebRecipe
from .pipelines.reports.result import RunResult as RunResult
from .pipelines.run import run as run
from .pipelines.sources.source import Source as Source

__version__: str

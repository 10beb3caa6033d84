"""`nextscale compare` with real trainings of a few steps. `make demo-compare` shows a result."""

import json
import re
import shutil
from collections import Counter

import pytest
import yaml

import nextscale
from nextscale.examples.demo import shapes
from nextscale.lab.compare.variants import load_experiment
from nextscale.pipelines.engine.tasks import as_ray_task
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.extract_codes.known_codes import find_known
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import main

LEFT = [{"name": "side", "keep": "contains(caption, 'left')"}]
CHANGES = {
    "scores": [{"name": "files", "operators": ["perceptual_hash"], "pool": {"workers": 1}}],
    "hold_out": 0.15,
    "duplicates.gate": "contains(caption, 'left')",  # must not hide copies of held-out images
    "tokenize.pool.workers": 1,
    "decide.rules": [{"name": "side", "keep": "NOT contains(caption, 'top')"}],
    "train.warmup_steps": 2,
    "train.model.num_layers": 1,
    "evaluate.num_images": 4,
    "evaluate.num_documents": 8,
}
VARIANTS = {
    "baseline": {},
    "left": {"decide.rules": LEFT},
    "recaptioned": {"documents.text": ["I see {text}"], "mix": {"texts.yaml": 0.25}},
    "exploding": {"train.learning_rate": 1e4},
}


def write_experiment(folder, variants, **settings):
    paths = {"workspace": f"{folder}/workspace", "sources.shuffled.path": f"{folder}/images"}
    experiment = {
        "kind": "comparison",
        "recipe": "demo_captions",
        "changes": CHANGES | paths,
        "variants": variants,
    }
    experiment |= {"tokens": 6_000, "seeds": 2, "num_gpus": 0, **settings}
    (folder / "trial.yaml").write_text(yaml.safe_dump(experiment, sort_keys=False))
    return folder / "trial.yaml"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compare")
    shapes.write_shapes(folder / "images", 2, shapes.PLAIN)
    for file in sorted((folder / "images").iterdir())[:80]:  # half of the images have a copy
        shutil.copy(file, file.with_name(f"copy-{file.name}"))
    lines = (json.dumps({"text": f"There are {n} apples in {n * n} boxes."}) for n in range(40))
    (folder / "texts").mkdir()
    (folder / "texts/all.jsonl").write_text("\n".join(lines))
    source = {"name": "words", "kind": "jsonl", "path": f"{folder}/texts"}
    texts = {"dataset": "words", "media": "text", "workspace": "unused", "sources": [source]}
    (folder / "texts.yaml").write_text(yaml.safe_dump(texts | {"scores": [], "tokenize": {}}))
    return folder


@pytest.fixture(scope="module")
def comparison(folder, ray_session):
    """Two trainings run at a time instead of four, because each worker imports for 15 s."""

    def reserve_two_cpus(work, num_cpus, num_gpus):
        return as_ray_task(work, 2 * num_cpus, num_gpus)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nextscale.lab.compare.compare.as_ray_task", reserve_two_cpus)
        yield nextscale.compare(write_experiment(folder, VARIANTS))


@pytest.fixture
def sql(comparison, folder):
    return lambda query: nextscale.connect(folder / "workspace").sql(query).fetchall()


def packed(sql, record):
    """Return the hash and the caption of each packed copy of an image."""
    return sql(f"""
        SELECT sha256, caption FROM pack_plan JOIN documents USING (doc_id)
        JOIN scores ON sample_id = sample_ids[1]
        WHERE pack_set = '{record.table[6:]}' AND scores.source = 'shuffled'
    """)


@pytest.mark.nightly
def test_the_held_out_set_ignores_the_rules_and_no_variant_trains_on_it(comparison, sql):
    held_out = dict(packed(sql, comparison.held_out.packs))
    # The rules of all variants reject shapes at the top, but the held-out set has some.
    assert any("top" in caption for caption in held_out.values())
    for runs in comparison.runs.values():
        for training, _ in runs:
            images = dict(packed(sql, training.packs))
            assert images
            assert images.keys().isdisjoint(held_out)
            assert not any("top" in caption for caption in images.values())


@pytest.mark.nightly
def test_all_trainings_have_the_same_token_budget_and_report_their_epochs(comparison, sql):
    rows = sql("SELECT variant, num_tokens, num_distinct_documents, epochs FROM trainings")
    # The four variants and the random control of `left` are trained with two seeds each.
    assert len(rows) == 10
    for variant, num_tokens, num_documents, epochs in rows:
        # `write_experiment` sets a budget of 6,000 tokens.
        assert num_tokens == pytest.approx(6_000, abs=80)
        # This selects the training of the variant's first seed.
        copies = packed(sql, comparison.runs[variant][0][0].packs)
        assert epochs == pytest.approx(len(copies) / num_documents, rel=0.05)

    # The variant `recaptioned` mixes in texts with a share of 0.25.
    [_, texts] = comparison.runs["recaptioned"][0][0].packs.metadata["components"]
    assert texts["share"] == pytest.approx(0.25, abs=0.01)


@pytest.mark.nightly
def test_a_rule_is_compared_with_another_random_subset_of_its_size_for_each_seed(comparison, sql):
    def documents(arm, seed):
        # The slice removes the prefix "packs/" from the name of the table.
        name = comparison.runs[arm][seed][0].packs.table[6:]
        return set(sql(f"SELECT doc_id FROM pack_plan WHERE pack_set = '{name}'"))

    # The references of `left` are the baseline and the random control.
    [(_, random_control)] = [arm.references for arm in comparison.arms if arm.name == "left"]

    # The rule selects the same documents for the seeds 0 and 1, but the control does not.
    assert documents("left", 0) == documents("left", 1)
    assert (
        len(documents(random_control, 0))
        == len(documents(random_control, 1))
        == len(documents("left", 0))
    )
    assert documents(random_control, 0) != documents(random_control, 1)
    assert documents(random_control, 0) <= documents("baseline", 0)


@pytest.mark.nightly
def test_a_diverged_training_is_reported_and_the_others_are_measured(comparison, sql, folder):
    verdicts = sql(
        "SELECT variant, verdict, difference_low <= difference_high "
        "FROM comparisons WHERE is_primary"
    )
    # `left` is compared with the baseline and with its random control.
    assert Counter(variant for variant, *_ in verdicts) == {
        "left": 2,
        "recaptioned": 1,
        "exploding": 1,
    }
    for variant, verdict, has_interval in verdicts:
        assert (verdict == "diverged") == (variant == "exploding") == (not has_interval)
    assert "seed 1: " in next(line for line in comparison.lines() if line.startswith("exploding"))
    # Other losses of models with restricted vocabularies cannot be compared.
    measures = {name for (name,) in sql("SELECT measure FROM comparisons")}
    assert {"image_loss", "mmd", "position"} <= measures
    assert "text_loss" not in measures


@pytest.mark.nightly
def test_the_page_shows_samples_and_the_differences_of_the_data(comparison, folder):
    page = (folder / "workspace/comparison-trial.html").read_text()
    # Extract the section with the documents that the variant `left` removes.
    removed = page.partition("<h4>removed</h4>")[2].partition("<h4>")[0]
    # The page shows `NUM_EXAMPLES` = 6 documents for each kind of difference.
    assert removed.count("<img") == 6
    assert "on the left" not in removed

    # The variant `recaptioned` shows its new caption below the deleted one.
    assert "</del><br>I see a " in page
    # `CHANGES` sets `evaluate.num_images` to 4.
    assert page.count('alt="left"') == 4
    # The 4 variants and the random control each have a learning curve, unless they diverged.
    assert page.count("<polyline") == 4


@pytest.mark.nightly
def test_new_captions_reuse_the_codes_of_images(comparison, sql):
    codes = sql("""
        SELECT count(DISTINCT list_filter(token_segments, lambda s: s.kind = 'image')), count(*)
        FROM tokens WHERE dataset LIKE 'trial-%' GROUP BY sample_ids HAVING count(*) > 1
    """)
    # Each of these samples has two documents, which contain the same image codes.
    assert set(codes) == {(1, 2)}
    # Without the known codes, this phase would need the tokenizer.
    variants = [arm.selection for arm in comparison.arms if arm.name in ("baseline", "recaptioned")]
    known_codes = find_known([variants[0].component.tokens])
    source = DocumentInput(variants[1].documents, known_codes)
    storage = comparison.held_out.recipe.storage
    batch = source.load(storage, source.rows(storage, 0))
    operator = ExtractCodes(level=64, tokenizer=Nextscale(weights="missing"))
    assert operator(batch)["num_tokens"].null_count == 0


@pytest.mark.nightly
def test_adding_a_variant_to_an_experiment_trains_only_this_variant(comparison, folder, capsys):
    storage = comparison.held_out.recipe.storage
    # Record the modification times of the existing training results.
    before = {path: time for path, _, time in storage.ages("train") if "result-" in path}
    sweep = {"decide.rules.side.keep": ["true", "NOT contains(caption, 'top')"]}
    file = write_experiment(folder, {"baseline": {}, "left": VARIANTS["left"], "more": sweep})
    assert main(["compare", str(file), "name=trial", "--dry-run"]) == 0
    # The sweep's second rule is the baseline's, so only its first is trained, with two seeds.
    assert "2 of 10 training" in capsys.readouterr().err
    assert main(["compare", str(file)]) == 0
    after = {path: time for path, _, time in storage.ages("train") if "result-" in path}
    assert before.items() <= after.items()
    assert len(after) == len(before) + 2
    # The last verdict is for the rule that equals the baseline's.
    assert re.search("undecided .*equal", capsys.readouterr().out.splitlines()[-1])
    assert "<h2>Sweep more</h2>" in storage.read("comparison-trial.html").decode()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("variant", "settings", "pattern"),
    [
        ({"decide.rules.side.keep": "width < 0"}, {}, "`other` .*no document"),
        ({"decide.rules.side.keep": "wdth < 0"}, {}, "`other`.*`side`.* column"),
        ({"train.seed": 9}, {"measure": "fid"}, "measure .*fid.* all_right, colour"),
        ({"train.seed": 9}, {"minimise": ["colur"]}, "minimise .*colur.* colour"),
        ({"train.micro_batches": 5}, {"tokens": 9_000}, "train.micro_batches .*5"),
        ({"train.warmup_steps": 99}, {}, "train.warmup_steps .*99.*`tokens`"),
    ],
)
def test_mistakes_in_data_stop_before_any_training(
    comparison, folder, capsys, variant, settings, pattern
):
    storage = comparison.held_out.recipe.storage
    before = storage.names("train/trial")
    file = write_experiment(folder, {"baseline": {}, "other": variant}, **settings)
    assert main(["compare", str(file)]) == 2
    assert re.search(pattern, capsys.readouterr().err.splitlines()[-1])
    assert storage.names("train/trial") == before


@pytest.mark.parametrize(
    ("variant", "settings", "message"),
    [
        ({"train.lerning_rate": 1}, {}, "variant `other`: unknown key `train.lerning_rate`"),
        ({"train.learning_rate": [1, -1]}, {}, "learning_rate is -1.0"),
        ({"hold_out": 0.3}, {}, "`hold_out` must be equal in all variants"),
        ({"train.steps": 9}, {}, "follows from `tokens`"),
        ({"documents.level": 128, "tokenize.operator.level": 128}, {}, "set `measure: mmd`"),
        ({}, {"measure": "text_loss"}, "restrict_text_vocabulary"),
        ({"mix": {"demo": 1.0}}, {}, "whose sum is less than 1"),
        ({"train": {"learning_rate": 1}}, {}, "write `train.learning_rate`"),
        ({"mix": {"demo": [0.1, 0.2]}}, {}, "add more variants"),
        ({}, {"seeds": 1}, "seeds is 1"),
        ({}, {"token": 1}, "did you mean `tokens`"),
    ],
)
def test_mistakes_in_the_experiment_file_are_reported_in_one_line(
    tmp_path, capsys, variant, settings, message
):
    file = write_experiment(tmp_path, {"baseline": {}, "other": variant}, **settings)
    assert main(["compare", str(file)]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "workspace").exists()


def test_lists_are_swept_unless_the_setting_is_a_list(tmp_path):
    variants = {
        # The learning rate is a number, so its list is swept. `text` and `betas` take lists.
        "rate": {"train.learning_rate": [0.1, 0.2], "documents.text": ["a {text}", "{text}"]},
        "baseline": {"train.betas": [0.5, 0.6]},
    }
    _, loaded = load_experiment(write_experiment(tmp_path, variants))
    assert [variant.name for variant in loaded] == ["baseline", "rate-1", "rate-2"]
    assert [v.recipe.train["learning_rate"] for v in loaded[1:]] == [0.1, 0.2]
    assert loaded[2].recipe.documents.text == ("a {text}", "{text}")

    # The bundled experiment can also be loaded.
    assert load_experiment(recipe_path("demo_compare"))[0].name == "demo_compare"

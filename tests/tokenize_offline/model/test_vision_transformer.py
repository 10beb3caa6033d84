import pytest
import torch

from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer


def transformer(num_layers: int = 1) -> VisionTransformer:
    torch.manual_seed(0)
    made = VisionTransformer(
        channels=3,
        patch_size=2,
        width=8,
        intermediate=12,
        num_heads=2,
        num_layers=num_layers,
        num_positions=16,
    )
    for parameter in made.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    return made


def test_features_come_back_where_their_patches_are() -> None:
    """Without layers a cell's feature is its own patch's alone."""
    network = transformer(num_layers=0)
    x = torch.randn(1, 3, 4, 10)
    changed = x.clone()
    changed[:, :, 2:4, 6:8] += 1
    different = (network(x) != network(changed)).any(dim=1)[0]
    assert different.shape == (2, 5)
    assert different.nonzero().tolist() == [[1, 3]]


def test_the_table_is_read_row_by_row_and_resized() -> None:
    network = transformer()
    assert torch.equal(network._positions((4, 4)), network.positions)
    with torch.no_grad():  # a table that grows downwards only
        network.positions.copy_(torch.arange(4.0).repeat_interleave(4)[:, None].expand(16, 8))
    tall = network._positions((8, 3)).reshape(8, 3, 8)
    assert (tall.diff(dim=0) >= 0).all()
    assert tall[0, 0, 0] < tall[-1, 0, 0]
    assert torch.allclose(tall.diff(dim=1), torch.zeros(()), atol=1e-6)


def test_a_new_layer_is_an_identity() -> None:
    (layer,) = VisionTransformer(
        channels=3,
        patch_size=2,
        width=8,
        intermediate=16,
        num_heads=2,
        num_layers=1,
        num_positions=16,
    ).layers
    tokens = torch.randn(2, 5, 8)
    assert torch.equal(layer(tokens), tokens)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_sum_through_the_layers_has_the_weights_precision(dtype: torch.dtype) -> None:
    network = transformer(2).to(dtype)
    x = torch.randn(1, 3, 4, 6).to(dtype)
    assert network(x).dtype == dtype
    with torch.autocast("cpu", torch.bfloat16):
        assert network(x).dtype == dtype
    torch.testing.assert_close(network(x).float(), transformer(2)(x.float()), atol=0.1, rtol=0.1)


def test_it_is_compiled_in_one_piece() -> None:
    network = transformer(2)
    x = torch.randn(1, 3, 6, 10)
    compiled = torch.compile(network, fullgraph=True, backend="eager")
    torch.testing.assert_close(compiled(x), network(x))

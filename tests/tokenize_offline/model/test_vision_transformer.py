import pytest
import torch

from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer


def transformer(num_layers: int = 1) -> VisionTransformer:
    torch.manual_seed(0)
    network = VisionTransformer(
        channels=3,
        patch_size=2,
        width=8,
        intermediate=12,
        num_heads=2,
        num_layers=num_layers,
        num_positions=16,
    )
    for parameter in network.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    return network


def test_each_feature_is_at_the_position_of_its_patch() -> None:
    """Without layers, the feature of a cell depends only on its own patch."""
    network = transformer(num_layers=0)
    pixels = torch.randn(1, 3, 4, 10)
    changed = pixels.clone()
    # A patch has 2 x 2 pixels, so this changes the patch in row 1 and column 3.
    changed[:, :, 2:4, 6:8] += 1
    is_different = (network(pixels) != network(changed)).any(dim=1)[0]
    assert is_different.shape == (2, 5)
    assert is_different.nonzero().tolist() == [[1, 3]]


def test_position_embeddings_are_read_row_by_row_and_resized() -> None:
    network = transformer()
    # The 16 stored embeddings are a grid of 4 x 4, so this size needs no resizing.
    assert torch.equal(network._positions((4, 4)), network.positions)
    with torch.no_grad():  # The values increase from row to row, and are constant in a row.
        network.positions.copy_(torch.arange(4.0).repeat_interleave(4)[:, None].expand(16, 8))

    # The resized grid has 8 rows, 3 columns and 8 channels, and must keep this pattern.
    tall_grid = network._positions((8, 3)).reshape(8, 3, 8)
    assert (tall_grid.diff(dim=0) >= 0).all()
    assert tall_grid[0, 0, 0] < tall_grid[-1, 0, 0]
    assert torch.allclose(tall_grid.diff(dim=1), torch.zeros(()), atol=1e-6)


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
def test_the_output_has_the_dtype_of_the_weights_even_with_autocast(dtype: torch.dtype) -> None:
    network = transformer(2).to(dtype)
    pixels = torch.randn(1, 3, 4, 6).to(dtype)
    assert network(pixels).dtype == dtype
    with torch.autocast("cpu", torch.bfloat16):
        assert network(pixels).dtype == dtype

    # The values are those of the same network in float32, up to the rounding of bfloat16.
    torch.testing.assert_close(
        network(pixels).float(), transformer(2)(pixels.float()), atol=0.1, rtol=0.1
    )


def test_the_transformer_compiles_without_graph_breaks() -> None:
    network = transformer(2)
    pixels = torch.randn(1, 3, 6, 10)
    compiled = torch.compile(network, fullgraph=True, backend="eager")
    torch.testing.assert_close(compiled(pixels), network(pixels))

"""Correct optical flow in areas without texture, such as walls, skies and slides.

Their motion cannot be seen, and all methods invent some from the noise of the sensor and the codec.

The measured flow is therefore only kept where the frames confirm it. Elsewhere, it is inferred from
the camera motion or from the area's outline.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import (
    FlowField,
    Grey,
    average,
    fit_camera,
    lengths,
    median,
    warp,
)

Mask = NDArray[np.bool_]

_CELL = 4  # The side of a cell in pixels.
_WINDOW_CELLS = 3  # Windows of 3 x 3 cells, or 12 x 12 pixels, are compared.
# A higher variance of grey levels is texture. Strong noise has 5 after smoothing.
_TEXTURE_VARIANCE = 16.0
_CORNER = 0.04  # This is roughly the ratio of the squared gradients along an edge and across it.
_MIN_ERROR_RATIO = 2.0  # A motion is visible if it reduces the error by this factor.
_NOISE_FACTOR = 1.5  # Flow that only fits noise gains less than this multiple of the median error.
_MIN_ERROR = 1.0  # Compression causes smaller differences, in squared grey levels.
_MIN_TEXTURE_FRACTION = 0.02  # If less of the frame has texture, camera motion is not visible.
# Texture is the background if it spans these fractions of one side of the frame, or of both sides.
_ONE_SIDE = 0.85
_BOTH_SIDES = 0.6
# An area moves if this fraction of its outline does. Half of a square's outline is parallel to its
# motion, and seems to rest.
_MOVING_OUTLINE = 0.4


def correct_plain_areas(first: Pixels, second: Pixels, flow: FlowField) -> FlowField:
    """Replace the flow [h, w, 2] of two frames [h, w, 3] where they lack the texture to show it.

    A plain area moves with its outline if much of the outline moves, and otherwise with the camera.
    The sides of the frames must be multiples of 4.
    """
    first_half = _halve(first)
    second_half = _halve(second)

    def error_of(field: FlowField) -> Grey:
        """Return how much the frames differ around each cell when this flow aligns them."""
        # This takes every second vector, much faster than NumPy does.
        halved = cv2.resize(field, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_NEAREST)
        warped, _ = warp(second_half, np.asarray(halved / 2, np.float32))
        return _variance(first_half - warped)

    # The background rests, unless camera motion aligns the textured cells better.
    has_texture = _variance(first_half) > _TEXTURE_VARIANCE
    background = np.zeros_like(flow)
    background_error = _variance(first_half - second_half)
    camera = _camera_flow(flow, has_texture)
    if camera is not None:
        camera_error = error_of(camera)
        if median(camera_error[has_texture]) < median(background_error[has_texture]):
            background = camera
            background_error = camera_error

    # A cell (4 x 4 pixels) moves on its own if the measured flow aligns it much better than the
    # background's motion does.
    flow_error = error_of(flow)
    noise = _NOISE_FACTOR * float(median(np.minimum(background_error, flow_error)))
    is_moving = background_error > _MIN_ERROR_RATIO * flow_error + max(noise, _MIN_ERROR)

    centres = slice(_CELL // 2, None, _CELL)
    cell_residual = flow[centres, centres] - background[centres, centres]
    is_plain = ~has_texture & ~is_moving
    inferred = background + _to_pixels(_outline_flow(is_plain, is_moving, cell_residual))

    # Keep the measured flow where a cell moves, has a corner, or has texture that changes. An
    # unchanged straight edge shows no motion along itself (the aperture problem).
    is_flow_reliable = is_moving | (
        has_texture & (_varies_both_ways(first_half) | (background_error > _TEXTURE_VARIANCE))
    )
    mask = _to_pixels(is_flow_reliable).astype(np.uint8)
    return np.asarray(cv2.copyTo(flow, mask, inferred), np.float32)


def find_texture(rgb: Pixels) -> Mask:
    """Return which pixels [h, w] of a frame have texture or an edge near them."""
    has_texture = _variance(_halve(rgb)) > _TEXTURE_VARIANCE
    height, width = rgb.shape[:2]
    return _to_pixels(has_texture)[:height, :width]


def _camera_flow(flow: FlowField, has_texture: Mask) -> FlowField | None:
    """Fit the camera's flow to the textured cells.

    Returns None if there is too little texture, or if the cells that move together span so little
    of the frame that they are probably an object.
    """
    if has_texture.mean() < _MIN_TEXTURE_FRACTION:
        return None
    camera = fit_camera(flow, _to_pixels(has_texture))
    follows_camera = has_texture & (lengths(camera.residual) <= camera.tolerance)[::_CELL, ::_CELL]
    _, _, width, height = cv2.boundingRect(follows_camera.astype(np.uint8))
    extents = height / follows_camera.shape[0], width / follows_camera.shape[1]
    return camera.flow if max(extents) >= _ONE_SIDE or min(extents) >= _BOTH_SIDES else None


def _outline_flow(is_plain: Mask, is_moving: Mask, flow: FlowField) -> FlowField:
    """Give each connected plain area the mean flow of the moving cells on its outline.

    The masks [h, w] and the flow [h, w, 2] have one entry per cell. An area gets 0 if too little of
    its outline moves, or if it covers more than half of the frame.
    """
    # The edge of the frame is a part of the outline that does not move.
    padded = np.pad(is_plain, 1).astype(np.uint8)
    num_areas, labels = cv2.connectedComponents(padded, connectivity=4)
    areas = np.asarray(labels, np.int32)
    # Give each cell next to an area that area's number, and all other cells 0.
    outlines = cv2.dilate(areas.astype(np.float32), np.ones((3, 3), np.uint8)).astype(np.int32)
    outlines[areas > 0] = 0

    area_of_moving_cell = outlines[1:-1, 1:-1][is_moving]
    num_moving = np.bincount(area_of_moving_cell, minlength=num_areas)
    flow_sums = np.zeros((num_areas, 2), np.float32)
    np.add.at(flow_sums, area_of_moving_cell, flow[is_moving])

    outline_lengths = np.bincount(outlines.ravel(), minlength=num_areas)
    flow_sums[num_moving < _MOVING_OUTLINE * outline_lengths] = 0
    is_background = np.bincount(areas.ravel()) > is_plain.size / 2
    flow_sums[is_background] = 0
    mean_flows = np.asarray(flow_sums / np.maximum(num_moving, 1)[:, None], np.float32)
    return mean_flows[areas[1:-1, 1:-1]]


def _halve(rgb: Pixels) -> Grey:
    """Return a frame at half its size, which removes most of the noise."""
    return np.asarray(cv2.pyrDown(rgb.astype(np.float32)))


def _cell_means(halved: Grey) -> Grey:
    """Return the mean of the window around each cell, for an image at half size."""
    return average(halved, _CELL // 2, _WINDOW_CELLS)


def _variance(halved: Grey) -> Grey:
    """Return the variance around each cell, as the mean of the three channels."""
    # NumPy reduces a short last axis slowly.
    red, green, blue = cv2.split(_cell_means(halved * halved) - _cell_means(halved) ** 2)
    return np.asarray((red + green + blue) / 3, np.float32)


def _varies_both_ways(halved: Grey) -> Mask:
    """Return which cells have gradients in two directions, unlike a straight edge.

    This is the corner test on the structure tensor (C. Harris and M. Stephens, 1988).
    """
    luma = cv2.cvtColor(halved, cv2.COLOR_RGB2GRAY)
    gradient_x = cv2.Sobel(luma, ddepth=-1, dx=1, dy=0)
    gradient_y = cv2.Sobel(luma, ddepth=-1, dx=0, dy=1)
    xx = _cell_means(gradient_x * gradient_x)
    yy = _cell_means(gradient_y * gradient_y)
    xy = _cell_means(gradient_x * gradient_y)

    determinant = xx * yy - xy * xy
    trace = xx + yy
    return np.asarray(determinant > _CORNER * trace**2)


def _to_pixels(cells: NDArray[Any]) -> NDArray[Any]:
    """Enlarge an array with one entry per cell to one entry per pixel."""
    return cells.repeat(_CELL, axis=1).repeat(_CELL, axis=0)  # Whole rows are the fastest to copy.

"""Correct optical flow in areas without texture, such as walls, skies and slides.

Their motion cannot be seen, and all methods invent some from the noise of the sensor and the codec.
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
    warp,
)

Mask = NDArray[np.bool_]

_CELL, _WIDTH = 4, 3  # pixels, and cells: squares of 12 x 12 pixels are compared
_TEXTURE = 16.0  # variance in (grey levels)²; strong noise has 5 after smoothing
_CORNER = 0.04  # about the ratio of the squared gradients along an edge and across it
_BETTER = 2.0  # a motion is visible if it reduces the error by this factor
_NOISE = 1.5  # times the median error; flow that is fitted to noise gains less
_MIN_ERROR = 1.0  # (grey levels)²; compression causes smaller differences
_MIN_TEXTURE = 0.02  # share of the frame; less does not show the camera motion
# Texture is the background if it extends over this share of one side of the frame, or of both.
_ONE_SIDE, _BOTH_SIDES = 0.85, 0.6
_MOVING_OUTLINE = 0.4  # share; half of the outline of a square is parallel to its motion


def correct_plain_areas(first: Pixels, second: Pixels, flow: FlowField) -> FlowField:
    """Replace the flow [h, w, 2] between frames [h, w, 3] where they do not show it.

    A plain area moves with its outline if much of that moves, and otherwise with the camera. The
    sides of the frames must be multiples of 4.
    """
    one, two = _halve(first), _halve(second)

    def error_of(field: FlowField) -> Grey:
        warped, _ = warp(two, np.asarray(field[::2, ::2] / 2, np.float32))
        return _variance(one - warped)

    has_texture = _variance(one) > _TEXTURE
    background, error = np.zeros_like(flow), _variance(one - two)
    if (camera := _camera_flow(flow, has_texture)) is not None:
        camera_error = error_of(camera)
        if np.median(camera_error[has_texture]) < np.median(error[has_texture]):
            background, error = camera, camera_error
    remaining = error_of(flow)
    noise = _NOISE * float(np.median(np.minimum(error, remaining)))
    is_moving = error > _BETTER * remaining + max(noise, _MIN_ERROR)
    own = (flow - background)[_CELL // 2 :: _CELL, _CELL // 2 :: _CELL]
    inferred = background + _to_pixels(_outline_flow(~has_texture & ~is_moving, is_moving, own))
    # Motion along a straight edge that stays in place cannot be seen either (aperture problem).
    is_visible = is_moving | (has_texture & (_varies_both_ways(one) | (error > _TEXTURE)))
    return np.where(_to_pixels(is_visible)[..., None], flow, inferred)


def find_texture(rgb: Pixels) -> Mask:
    """Return which pixels [h, w] of a frame have texture or an edge near them."""
    return _to_pixels(_variance(_halve(rgb)) > _TEXTURE)[: rgb.shape[0], : rgb.shape[1]]


def _camera_flow(flow: FlowField, has_texture: Mask) -> FlowField | None:
    """Return the common motion of the texture, or None if that is only an object."""
    if has_texture.mean() < _MIN_TEXTURE:
        return None
    camera = fit_camera(flow, _to_pixels(has_texture))
    follows = has_texture & (lengths(camera.residual) <= camera.tolerance)[::_CELL, ::_CELL]
    _, _, width, height = cv2.boundingRect(follows.astype(np.uint8))
    extents = height / follows.shape[0], width / follows.shape[1]
    return camera.flow if max(extents) >= _ONE_SIDE or min(extents) >= _BOTH_SIDES else None


def _outline_flow(is_plain: Mask, is_moving: Mask, flow: FlowField) -> FlowField:
    """Return for each plain cell the mean flow of its area's moving outline, or 0."""
    # The edge of the frame is a part of the outline that does not move.
    count, areas = cv2.connectedComponents(np.pad(is_plain, 1).astype(np.uint8), connectivity=4)
    outlines = cv2.dilate(areas.astype(np.float32), np.ones((3, 3), np.uint8)).astype(np.int32)
    outlines[areas > 0] = 0
    moving = outlines[1:-1, 1:-1][is_moving]
    num_moving = np.bincount(moving, minlength=count)
    sums = np.zeros((count, 2), np.float32)
    np.add.at(sums, moving, flow[is_moving])
    sums[num_moving < _MOVING_OUTLINE * np.bincount(outlines.ravel(), minlength=count)] = 0
    sums[np.bincount(areas.ravel()) > is_plain.size / 2] = 0  # the background
    return np.asarray(sums / np.maximum(num_moving, 1)[:, None], np.float32)[areas[1:-1, 1:-1]]


def _halve(rgb: Pixels) -> Grey:
    """Return a frame at half its size, which removes most of the noise."""
    return np.asarray(cv2.pyrDown(rgb.astype(np.float32)))


def _cell_means(halved: Grey) -> Grey:
    return average(halved, _CELL // 2, _WIDTH)


def _variance(halved: Grey) -> Grey:
    """Return the variance around each cell, as the mean of the three channels."""
    return np.asarray((_cell_means(halved * halved) - _cell_means(halved) ** 2).mean(2))


def _varies_both_ways(halved: Grey) -> Mask:
    """Compare the eigenvalues of the structure tensor (C. Harris and M. Stephens, 1988)."""
    luma = cv2.cvtColor(halved, cv2.COLOR_RGB2GRAY)
    x, y = cv2.Sobel(luma, -1, 1, 0), cv2.Sobel(luma, -1, 0, 1)
    xx, yy, xy = _cell_means(x * x), _cell_means(y * y), _cell_means(x * y)
    return np.asarray(xx * yy - xy * xy > _CORNER * (xx + yy) ** 2)


def _to_pixels(cells: NDArray[Any]) -> NDArray[Any]:
    return cells.repeat(_CELL, 0).repeat(_CELL, 1)

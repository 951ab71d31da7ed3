"""ResNets for small images (He, Zhang, Ren and Sun, 2016), of basic or bottleneck blocks.

    images [B, 3, H, W] → 3×3 stem → four groups of residual blocks → mean over the image → logits [B, classes]

`depth` 18 and 34 have basic blocks, 50, 101 and 152 bottlenecks, as in the paper; 8 and 14 are for a laptop.
"""

from __future__ import annotations

from torch import Tensor, nn

GROUPS = {
    8: (1, 1, 1, 0),
    14: (2, 2, 2, 0),
    18: (2, 2, 2, 2),
    34: (3, 4, 6, 3),
    50: (3, 4, 6, 3),
    101: (3, 4, 23, 3),
    152: (3, 8, 36, 3),
}


class ResNet(nn.Module):
    """Args:
    depth: number of weighted layers, one of `GROUPS`.
    width: channels of the first group; they double with every group.
    """

    def __init__(self, depth: int = 101, width: int = 64, classes: int = 10, channels: int = 3) -> None:
        super().__init__()
        kind = Bottleneck if depth >= 50 else Basic
        self.stem = nn.Sequential(
            nn.Conv2d(channels, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU(True)
        )
        blocks, now = [], width
        for group, count in enumerate(GROUPS[depth]):
            for k in range(count):
                blocks.append(kind(now, width << group, stride=2 if group and k == 0 else 1))
                now = kind.expansion * (width << group)
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Linear(now, classes)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.blocks(self.stem(images)).mean((2, 3)))


def _conv(inner: int, outer: int, size: int, stride: int = 1) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inner, outer, size, stride=stride, padding=size // 2, bias=False), nn.BatchNorm2d(outer)
    )


class _Residual(nn.Module):
    """relu(way(x) + short(x)); `short` is a 1×1 convolution where the shape changes."""

    expansion = 1

    def __init__(self, inner: int, width: int, stride: int) -> None:
        super().__init__()
        outer = width * self.expansion
        self.way = self.make(inner, width, stride)
        self.short = nn.Identity() if inner == outer and stride == 1 else _conv(inner, outer, 1, stride)
        self.relu = nn.ReLU(inplace=True)

    def make(self, inner: int, width: int, stride: int) -> nn.Sequential:
        raise NotImplementedError

    def forward(self, x: Tensor) -> Tensor:
        return self.relu(self.way(x) + self.short(x))


class Basic(_Residual):
    def make(self, inner: int, width: int, stride: int) -> nn.Sequential:
        return nn.Sequential(_conv(inner, width, 3, stride), nn.ReLU(inplace=True), _conv(width, width, 3))


class Bottleneck(_Residual):
    expansion = 4

    def make(self, inner: int, width: int, stride: int) -> nn.Sequential:
        return nn.Sequential(
            _conv(inner, width, 1),
            nn.ReLU(inplace=True),
            _conv(width, width, 3, stride),
            nn.ReLU(inplace=True),
            _conv(width, 4 * width, 1),
        )

"""`adaptive` with a period, against its update rule on plain arrays."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch

from mixing import harness
from mixing.harness import Problem, Setting, lied_to, train
from shoal.core.world import Payload
from shoal.errors import BadMessage, Late
from shoal.mixing import adaptive
from shoal.mixing.deltas import flat_range
from shoal.mixing.deltas.group_rule import lr_factor
from shoal.mixing.deltas.orthogonalisation import balanced, orthogonalised
from shoal.mixing.deltas.owners import bundle_of, chunks_of, piece_of
from shoal.mixing.deltas.undo_log import Corrections
from shoal.simulation.virtual.faults import Leave

BLOCK = 512
SHAPES = {"a": (40, 32), "b": (2001,), "c": (8, 1, 50)}
PADDED = [1280, 2008, 400]
"""The elements of their buckets, which come in the opposite order."""
STARTS = [2408, 400, 0]
USED = np.concatenate([start + np.arange(np.prod(shape)) for start, shape in zip(STARTS, SHAPES.values(), strict=True)])
NUMEL = sum(PADDED)
FAST = {"latency": 0.002, "bandwidth": 1e6}


@pytest.fixture(autouse=True)
def several_blocks(monkeypatch):
    monkeypatch.setattr(harness, "SHAPES", SHAPES)
    monkeypatch.setattr(harness, "D", len(USED))


def with_samples(samples, machines, has_matrix=False, all_weights=True):
    """If it `has_matrix`, the parameter a is a hidden matrix."""

    def make(context):
        peers = context.world.peers
        own = samples[peers.index(context.world.me)]
        context.blocks[-1].matrices = [(0, *SHAPES["a"])] if has_matrix else []
        machine_of = dict(zip(peers, machines, strict=True))
        return adaptive.strategy(replace(context, batch=own, machines=machine_of, all_weights=all_weights))

    return make


def signs_of(values):
    if not values.size:
        return values
    blocks = np.split(values, range(BLOCK, values.shape[-1], BLOCK), axis=-1)
    return np.concatenate([np.where(each >= 0, 1, -1) * np.abs(each).mean(-1, keepdims=True) for each in blocks], -1)


def whole_rows(cut):
    """The indices, within the elements `cut`, of the rows of the parameter a that lie in them."""
    rows = STARTS[0] + np.arange(PADDED[0]).reshape(SHAPES["a"])
    return rows[(rows[:, 0] >= cut.start) & (rows[:, -1] < cut.stop)] - cut.start


def expected_parameters(
    problem, samples, machines, options, steps, has_matrix=False, all_weights=False, pull=0.0, is_muon=False
):
    """Every worker's parameters after each step of SGD. If it `has_matrix`, one owner must have all chunks.

    The parameter a loses the share `pull` of its progress in each step. If it `is_muon`, the outer step is that for
    Muon's first nine periods.
    """
    x = np.zeros((problem.n, NUMEL))
    x[:, USED] = problem.starts()
    agreed = x[0].copy()
    velocity, residual, estimate = np.zeros((3, NUMEL))
    lead = options.momentum
    extrapolation = options.momentum * (1.5 if is_muon else 1.0)
    weights = np.array(samples) / sum(samples)
    has_owners = options.hops == 2 and (len(set(machines)) > 2 or options.momentum)
    edges = [BLOCK * (-(-NUMEL // BLOCK) * k // options.period) for k in range(options.period + 1)]
    cuts = [slice(*each) for each in pairwise(edges)]
    if has_owners:  # the chunks are tiny, so every second round carries two pieces
        for k in range(1, options.period, 2):
            cuts[k - 1 : k + 1] = slice(0, 0), slice(edges[k - 1], edges[k + 1])
    longest_delay = 3 if all_weights else 4
    in_flight = []
    history = []
    for t in range(steps):
        for i in range(problem.n):
            x[i, USED] -= 0.1 * problem.gradient(t, i, x[i, USED])
        x[:, STARTS[0] :] -= pull * (x - agreed - lead * estimate)[:, STARTS[0] :]
        if len(in_flight) == (min(longest_delay, max(2, options.period)) if has_owners else 2):
            number = t - len(in_flight)
            cut, sent = in_flight.pop(0)
            update = weights @ sent[:, cut]
            if has_owners:
                tile = whole_rows(cut) if has_matrix else []
                if len(tile):
                    mean = torch.from_numpy(update[tile])[None]
                    gain = 1 + number / (9 * options.period) if is_muon else 2.0
                    update[tile] = orthogonalised(balanced(mean) if is_muon else mean, gain)[0].numpy()
                before = velocity[cut].copy()
                velocity[cut] = options.momentum * before + update
                wanted = velocity[cut] + extrapolation * (velocity[cut] - before) + residual[cut]
                update = signs_of(wanted)
                residual[cut] = (0.8 if options.momentum else 1.0) * (wanted - update)
                residual[cut][tile] *= 0.5 if all_weights else 0.0
                if is_muon:
                    residual[cut][tile] = 0.5 * (2 / np.pi * wanted - update)[tile]
            agreed[cut] += update
            x[:, cut] += update - sent[:, cut] - lead * estimate[cut]
            estimate[cut] = (update + extrapolation * estimate[cut]) / (1 + extrapolation)
            x[:, cut] += lead * estimate[cut]
        cut = cuts[t % options.period]
        for machine in set(machines):
            devices = np.array(machines) == machine
            x[devices, cut] = np.average(x[devices, cut], axis=0, weights=weights[devices])
        signs = np.zeros_like(x)
        signs[:, cut] = signs_of((x - agreed - lead * estimate - sum(sent for _, sent in in_flight))[:, cut])
        in_flight.append((cut, signs))
        history.append(x[:, USED].copy())
    return history


def state_of(trained, name):
    """Each remaining worker's vector of that name."""
    return [
        torch.cat([tensors[f"mixing.adaptive.{name}/{parameter}"].flatten() for parameter in SHAPES])
        for tensors, _ in trained.saved
    ]


@pytest.mark.parametrize(
    ("samples", "machines", "options"),
    [
        ((1, 1), (0, 1), {"period": 1}),
        ((3, 1), (0, 1), {"period": 2}),
        ((2, 1, 3), (0, 1, 2), {"period": 3, "hops": 1}),
        ((2, 1, 3), (0, 1, 2), {"period": 3, "momentum": 0.6}),
        ((2, 1, 3, 2), (0, 1, 2, 3), {"period": 1, "momentum": 0.3, "owners": {"p0001": 3, "p0003": 1}}),
        ((2, 1, 4, 3), (0, 0, 1, 1), {"period": 1}),
        ((2, 3, 2, 3), (0, 1, 0, 2), {"period": 2, "momentum": 0.5, "owners": {"p0001": 1, "p0002": 1}}),
    ],
)
def test_streamed_deltas_follow_their_update_rule(samples, machines, options):
    problem = Problem(len(samples), equal_start=True)
    options = adaptive.Options(**options)
    mixing = with_samples(samples, machines)
    setting = Setting(mixing=mixing, options=options, steps=8, buckets=3, settle_each_step=options.period == 2)
    trained = train(problem, replace(setting, cluster=FAST))
    expected = expected_parameters(problem, samples, machines, options, 8)
    np.testing.assert_allclose(trained.xs[1:], expected, rtol=0, atol=1e-12)
    first, *others = state_of(trained, "agreed")
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.parametrize(("period", "all_weights"), [(1, True), (4, True), (4, False)])
def test_the_owner_orthogonalises_the_mean_and_members_train_ahead(period, all_weights):
    samples = (2, 1, 3, 2)
    machines = (0, 1, 2, 2)
    problem = Problem(len(samples), equal_start=True)
    options = adaptive.Options(period=period, momentum=0.6, owners={"p0001": 1})
    mixing = with_samples(samples, machines, has_matrix=True, all_weights=all_weights)
    trained = train(problem, Setting(mixing=mixing, options=options, steps=13, buckets=3, cluster=FAST))
    expected = expected_parameters(problem, samples, machines, options, 13, has_matrix=True, all_weights=all_weights)
    np.testing.assert_allclose(trained.xs[1:], expected, rtol=0, atol=1e-9)
    assert not np.allclose(expected, expected_parameters(problem, samples, machines, options, 13))


@pytest.mark.parametrize(("momentum", "pull"), [(0.6, 0.03), (0.0, 0.0)])
def test_under_outer_momentum_the_matrices_that_muon_leaves_out_are_pulled_back(momentum, pull):
    samples = (2, 1, 3)

    def beside_muon(context):
        context.blocks[1].stepper.orthogonalised.add(0)
        return with_samples(samples, range(3))(context)

    problem = Problem(len(samples), equal_start=True)
    options = adaptive.Options(period=4, momentum=momentum)
    trained = train(problem, Setting(mixing=beside_muon, options=options, steps=9, buckets=3, cluster=FAST))
    rule = {"all_weights": bool(momentum), "pull": pull, "is_muon": True}
    expected = expected_parameters(problem, samples, range(3), options, 9, **rule)
    np.testing.assert_allclose(trained.xs[1:], expected, rtol=0, atol=1e-9)


def test_muons_tiles_are_balanced_and_keep_only_the_noise_of_their_signs():
    samples = (2, 1, 3)

    def with_muon(context):
        context.blocks[-1].stepper.orthogonalised.add(0)
        return with_samples(samples, range(3), has_matrix=True)(context)

    problem = Problem(len(samples), equal_start=True)
    options = adaptive.Options(period=4, momentum=0.6, owners={"p0001": 1})
    trained = train(problem, Setting(mixing=with_muon, options=options, steps=17, buckets=3, cluster=FAST))
    rule = {"has_matrix": True, "all_weights": True, "is_muon": True}
    expected = expected_parameters(problem, samples, range(3), options, 17, **rule)
    np.testing.assert_allclose(trained.xs[1:], expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize("faults", [(), (Leave("p0002", step=5),)], ids=["steady", "an owner leaves"])
def test_owners_that_share_a_matrix_keep_the_agreed_weights_equal(faults):
    def mixing(context):
        count = len(context.world.peers)
        return with_samples([1] * count, range(count), has_matrix=True)(context)

    options = adaptive.Options(period=1, momentum=0.6)
    setting = Setting(mixing=mixing, options=options, steps=9, buckets=3, cluster=FAST, simulation={"faults": faults})
    first, *others = state_of(train(Problem(4, equal_start=True), setting), "agreed")
    assert first.isfinite().all()
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.parametrize("options", [{"period": 1}, {"period": 3, "momentum": 0.6}], ids=["one hop", "two hops"])
def test_rounds_in_slabs_give_the_same_bits(options, monkeypatch):
    def parameters():
        mixing = with_samples((2, 1, 3), (0, 0, 1))
        setting = Setting(mixing=mixing, options=adaptive.Options(**options), steps=8, buckets=3, cluster=FAST)
        return train(Problem(3, equal_start=True), setting).xs

    whole = parameters()
    monkeypatch.setattr(flat_range, "SLAB", 2 * BLOCK)
    np.testing.assert_array_equal(parameters(), whole)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("rate", "most_share"), [(0.002, 0.26), (0.6, 0.4)], ids=["usual", "spike"])
def test_an_update_and_its_corrections_restore_the_bits_before_it(seed, rate, most_share):
    generator = torch.Generator().manual_seed(seed)
    before = 0.02 * torch.randn(4099, generator=generator)
    before[:5] = torch.tensor([0.0, -0.0, 1e-30, torch.inf, torch.nan])
    update = rate * torch.rand((), generator=generator) * torch.randn(4099, generator=generator).sign()
    record = Corrections.of(before, before + update, update, lambda: update)
    assert torch.equal(record.before(before + update).view(torch.int32), before.view(torch.int32))
    assert record.errors.nbytes + record.escaped.nbytes < most_share * before.nbytes


def test_the_momentum_pauses_while_a_set_back_is_repaired():
    def repairing(context):
        mixing = adaptive.strategy(context)
        mixing.repair(3)
        return mixing

    problem = Problem(3, equal_start=True)
    options = adaptive.Options(period=1, momentum=0.5)
    trained = train(problem, Setting(mixing=repairing, options=options, steps=6, buckets=3, cluster=FAST))
    plain = expected_parameters(problem, (1, 1, 1), (0, 1, 2), adaptive.Options(period=1), 6)
    np.testing.assert_allclose(trained.xs[1:6], plain[:5], rtol=0, atol=1e-12)
    assert not np.allclose(trained.xs[6], plain[5])


def test_rounds_may_carry_nothing():
    """There are eight blocks."""
    setting = Setting(mixing=adaptive.strategy, options=adaptive.Options(period=11, momentum=0.5), cluster=FAST)
    problem = Problem(3, equal_start=True)
    first, *others = state_of(train(problem, replace(setting, steps=11)), "agreed")
    assert all(torch.equal(first, other) for other in others)
    assert (first.numpy() != problem.start(0)).all()


def test_the_momentum_of_an_owner_that_leaves_is_kept_by_the_others():
    class Slope(Problem):
        def gradient(self, t, i, x):
            return self.terms(0, 0)[1] + self.terms(t, i)[1]

    def mixing(context):
        made[context.world.me] = adaptive.strategy(context)
        return made[context.world.me]

    def velocity(owner, *faults):
        options = adaptive.Options(period=1, momentum=0.6, owners={"p0003": 1})
        setting = Setting(mixing=mixing, options=options, steps=11, cluster=FAST)
        train(Slope(4, equal_start=True), replace(setting, simulation={"faults": faults}))
        return torch.cat([*made[owner]._outer_step._velocities.values()])

    made = {}
    followed = velocity("p0000", Leave("p0003", step=10))
    exact = velocity("p0003")[: len(followed)]
    assert torch.cosine_similarity(followed, exact, dim=0) > 0.8
    assert 0.75 < followed.norm() / exact.norm() < 1.33


@pytest.mark.parametrize(("workers", "kind"), [(2, "deltas"), (3, "deltas"), (3, "updates")])
@pytest.mark.parametrize(
    "spoil",
    [
        lambda body: replace(body, codec="-1 0 0"),
        lambda body: replace(body, codec="1"),
        lambda body: Payload(tuple(part[1:] for part in body.tensors), 0, body.codec),
    ],
    ids=["samples", "header", "size"],
)
def test_malformed_messages_are_blamed_on_their_sender(spoil, workers, kind):
    mixing = lied_to(adaptive.strategy, "p0001", lambda tag, body: spoil(body) if tag.kind == kind else body)
    with pytest.raises(BadMessage, match="p0001"):
        train(Problem(workers, equal_start=True), Setting(mixing=mixing, options=adaptive.Options(period=2)))


def test_a_member_that_keeps_an_owner_waiting_is_named_instead_of_the_owner():
    class Silent(harness.Lying):
        async def send(self, *_, **__):
            await self._world.sleep(1e6)

    def mixing(context):
        is_silent = context.world.me == "p0002"
        return adaptive.strategy(replace(context, world=Silent(context.world, None)) if is_silent else context)

    options = adaptive.Options(period=1, owners={"p0001": 1})
    with pytest.raises(Late) as late:
        train(Problem(3, equal_start=True), Setting(mixing=mixing, options=options))
    assert late.value.peer == "p0002"


@pytest.mark.parametrize(("numel", "period"), [(41_943_040, 4), (41_943_040, 64), (208_896, 19), (5000, 3)])
@pytest.mark.parametrize("members", [3, 16, 64])
def test_chunks_cover_each_piece_in_proportion_to_the_weights(numel, period, members):
    weights = {f"m{k}": 1 + k % 3 for k in range(members)}
    owned = dict.fromkeys(weights, 0)
    for t in range(period):
        piece = piece_of(numel, period, t, bundle_of(numel, period, members), members)
        chunks = chunks_of(piece.stop - piece.start, weights)
        assert [0, *(cut.stop for cut in chunks.values())] == [
            *(cut.start for cut in chunks.values()),
            piece.stop - piece.start,
        ]
        for owner, cut in chunks.items():
            owned[owner] += cut.stop - cut.start
    assert sum(owned.values()) == numel
    for owner, weight in weights.items():
        assert abs(owned[owner] - numel * weight / sum(weights.values())) <= BLOCK * period


def test_equal_owners_get_equal_chunks_in_all_but_the_last_piece():
    pieces = [piece_of(100_096, 16, t, 2, 8) for t in range(1, 16, 2)]
    assert [(piece.stop - piece.start) / BLOCK for piece in pieces] == [24] * 7 + [27.5]


@pytest.mark.parametrize("period", [4, 16, 64])
def test_each_of_64_members_uploads_little_more_than_twice_what_each_of_two_does(period):
    numel, header_bytes = 41_943_040, 225
    weights = {f"m{k}": 1 for k in range(64)}
    uploads = dict.fromkeys(weights, 0.0)
    for t in range(period):
        piece = piece_of(numel, period, t, bundle_of(numel, period, 64), 64)
        chunks = chunks_of(piece.stop - piece.start, weights) or {f"m{t // 2}": piece}
        for owner, cut in chunks.items():
            nbytes = (cut.stop - cut.start) / BLOCK * 68 + header_bytes
            for member in weights:
                uploads[member] += 63 * nbytes if member == owner else nbytes
    assert max(uploads.values()) < 2.2 * numel / BLOCK * 68


def test_the_learning_rate_makes_up_for_a_smaller_batch_within_a_limit():
    assert [lr_factor(share, 16) for share in (16, 8, 4, 1)] == pytest.approx([1.0, 1.29, 1.73, 2.0], abs=0.005)


def test_a_period_excludes_the_options_of_gradients():
    with pytest.raises(ValueError, match="apply only to gradients"):
        adaptive.Options(period=2, codec="int8")

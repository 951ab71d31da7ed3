"""Each private torch API does what Shoal relies on. On a new torch release, run this file first."""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.devices import torch_private as private

pytestmark = pytest.mark.smoke


class Recorder(private.DispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.operators: list[Any] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.operators.append(func)
        return func(*args, **(kwargs or {}))


def test_norm_base_classes() -> None:
    assert isinstance(nn.BatchNorm2d(1), private.BatchNormBase)
    assert not isinstance(nn.InstanceNorm1d(1), private.BatchNormBase)
    assert isinstance(nn.InstanceNorm1d(1), private.NormBase) and isinstance(nn.BatchNorm1d(1), private.NormBase)
    assert not isinstance(nn.LayerNorm(1), private.NormBase)


def test_writing_to_a_modules_tables_changes_the_module() -> None:
    norm = nn.BatchNorm1d(2)
    model = nn.Sequential(norm, norm)
    assert private.own_children(model) == {"0": norm, "1": norm} and not private.own_parameters(model)
    private.own_parameters(norm)["bias"] = None
    private.own_buffers(norm)["running_mean"] = mean = torch.ones(2)
    del private.own_children(model)["1"]
    assert norm.bias is None and norm.running_mean is mean and len(model) == 1


def test_non_persistent_buffers_are_left_out_of_the_state() -> None:
    norm = nn.BatchNorm1d(2)
    norm.register_buffer("cache", torch.ones(1), persistent=False)
    assert private.non_persistent_buffers(norm) == {"cache"}
    private.set_non_persistent_buffers(norm, {"running_var"})
    assert "cache" in norm.state_dict() and "running_var" not in norm.state_dict()


def test_a_module_uses_the_tables_that_it_is_given() -> None:
    module = nn.Linear(1, 1)
    private.set_own_tables(module, {"scale": nn.Parameter(torch.ones(1))}, {"inner": nn.Linear(1, 1, bias=False)})
    assert list(module.state_dict()) == ["scale", "inner.weight"]


@pytest.mark.parametrize("kind", ["forward", "forward_pre", "full_backward", "full_backward_pre"])
def test_hooks_of_a_module_are_seen(kind: str) -> None:
    module = nn.Identity()
    assert not private.has_hooks(module)
    getattr(module, f"register_{kind}_hook")(print)
    assert private.has_hooks(module)
    assert private.forward_hooks(module) == ([print] if kind == "forward" else [])
    assert private.has_backward_hooks(module) == (kind == "full_backward")


@pytest.mark.parametrize("kind", ["forward", "forward_pre"])
def test_global_hooks_are_seen(kind: str) -> None:
    with getattr(nn.modules.module, f"register_module_{kind}_hook")(print):
        assert private.has_global_forward_hooks()
    assert not private.has_global_forward_hooks()


def test_fake_modules_are_converted_in_place() -> None:
    with private.FakeTensorMode(), private.converting_in_place():
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        weight = model[0].weight
        model.to(torch.float64)
    assert model[0].weight is weight and weight.dtype == model[1].running_mean.dtype == torch.float64


def test_fake_tensors() -> None:
    bias = torch.ones(1)
    with private.new_fake_mode():
        fake = torch.empty(2**20, 2**20) + bias
        with private.unset_fake_temporarily():
            real = torch.ones(1)
    assert isinstance(private.maybe_get_fake_mode(fake), private.FakeTensorMode) and private.is_fake(fake)
    assert not private.is_fake(real) and real.item() == 1


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_fake_parameter_equals_one_that_is_made_in_its_mode(device: str) -> None:
    mode = private.FakeTensorMode()
    with torch.device(device), private.FakeTensorMode():
        made = private.fake_parameter(mode, [2**20, 3], torch.bfloat16)
    with torch.device(device), mode:
        expected = nn.Parameter(torch.empty(2**20, 3, dtype=torch.bfloat16), requires_grad=False)
    assert isinstance(made, nn.Parameter) and private.maybe_get_fake_mode(made) is mode
    for name in ("shape", "dtype", "device", "requires_grad", "is_leaf"):
        assert getattr(made, name) == getattr(expected, name)
    assert made.requires_grad_().t().grad_fn is not None


def test_a_fake_tensor_is_made_beside_another_without_a_dispatch() -> None:
    with private.FakeTensorMode() as mode:
        other = torch.empty(4, 6)
        assert private.is_plain_fake(other)
        assert not private.is_plain_fake(torch.tensor(1.0))  # its value is known
        view = private.fake_beside(other, (6, 3), (1, 6), 6, torch.float32, is_view=True)
        fresh = private.fake_beside(other, (5,), (1,), 0, torch.int8, is_view=False)
    assert not private.is_plain_fake(torch.empty(4, 6))
    assert private.maybe_get_fake_mode(view) is mode
    assert (view.shape, view.stride(), view.storage_offset(), view.device) == ((6, 3), (1, 6), 6, other.device)
    assert private.storage_id(view.untyped_storage()) == private.storage_id(other.untyped_storage())
    assert fresh.untyped_storage().nbytes() == 5


def test_storages_without_memory_are_told_apart() -> None:
    a, b = torch.empty(4, device="meta"), torch.empty(4, device="meta")
    first, view, other = (private.storage_id(t.untyped_storage()) for t in (a, a[2:], b))
    assert first == view != other


def test_another_tensor_with_the_same_storage_is_noticed() -> None:
    tensor = torch.zeros(4)
    assert private.is_only_view(tensor)
    other = tensor[1:].detach()
    assert not private.is_only_view(tensor)
    del other
    assert private.is_only_view(tensor)


def test_a_view_shares_its_bases_version() -> None:
    base = torch.zeros(4)
    before = private.tensor_version(base)
    base[1:].add_(1)
    assert private.tensor_version(base) == before + 1
    assert private.view_base(base[1:][1:]) is base and private.view_base(base) is base


def test_parts_of_an_uncoalesced_sparse_tensor() -> None:
    tensor = torch.sparse_coo_tensor([[1, 1]], [2.0, 3.0], (4,), check_invariants=True)
    assert private.sparse_count(tensor) == 2
    assert private.sparse_indices(tensor).tolist() == [[1, 1]] and private.sparse_values(tensor).tolist() == [2, 3]


def test_a_tensor_is_located_in_a_checkpoint(tmp_path: Path) -> None:
    values = torch.arange(5, 10, dtype=torch.uint8)
    torch.save({"first": torch.zeros(100), "second": values}, tmp_path / "weights.pt")
    offset = private.checkpoint_offset(private.load_without_values(tmp_path / "weights.pt")["second"])
    assert list((tmp_path / "weights.pt").read_bytes()[offset : offset + 5]) == values.tolist()


def test_a_wrapper_subclass_receives_operators() -> None:
    class Wrapper(Tensor):
        __torch_function__ = private.NO_TORCH_FUNCTION

        @classmethod
        def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return torch.tensor(7.0)

    class Traceable(Wrapper):
        __tensor_flatten__ = __tensor_unflatten__ = print

    like, cpu = torch.empty(2, 3, dtype=torch.float16, device="meta").T, torch.device("cpu")
    wrapper = private.wrapper_tensor(Wrapper, like, cpu)
    assert (wrapper.shape, wrapper.stride(), wrapper.dtype, wrapper.device) == ((3, 2), (1, 3), torch.float16, cpu)
    assert type(wrapper.sum()) is Tensor and wrapper.sum() == 7
    assert private.is_traceable_wrapper_subclass(private.wrapper_tensor(Traceable, like, cpu))
    assert not private.is_traceable_wrapper_subclass(wrapper)


def test_pytrees() -> None:
    tree = {"a": [1, "x"], "b": (2,)}
    leaves, structure = private.tree_flatten(tree)
    assert leaves == private.tree_leaves(tree) == [1, "x", 2] and private.tree_unflatten(leaves, structure) == tree
    assert private.tree_map_only(int, str, tree) == {"a": ["1", "x"], "b": ("2",)}


def test_dispatch_modes_are_found_and_suspended() -> None:
    with Recorder() as recorder:
        assert private.current_dispatch_mode() is recorder
        with private.without_dispatch_modes():
            torch.ones(1)
    assert private.current_dispatch_mode() is None and recorder.operators == []


def test_a_dispatch_mode_is_not_wrapped_for_the_compiler() -> None:
    assert not hasattr(Recorder.__torch_dispatch__, "__wrapped__")


def test_torch_dispatches_to_the_private_operators() -> None:
    q = torch.randn(1, 1, 4, 8, requires_grad=True)
    with Recorder() as recorder:
        (
            q.transpose(2, 3).reshape(-1).double().softmax(0).sum() + F.scaled_dot_product_attention(q, q, q).sum()
        ).backward()
    assert {private.UNSAFE_VIEW, private.TO_COPY} <= set(recorder.operators)
    packets = {operator.overloadpacket for operator in recorder.operators}
    assert {private.CPU_ATTENTION, private.CPU_ATTENTION_BACKWARD, private.SOFTMAX_BACKWARD} <= packets


def test_the_softmax_operators() -> None:
    assert private.SAFE_SOFTMAX(torch.tensor([[0.0, 0.0], [-torch.inf] * 2]), -1).tolist() == [[0.5, 0.5], [0, 0]]
    x, gradient = torch.tensor([1.0, 2.0], requires_grad=True), torch.tensor([3.0, 5.0])
    y = x.softmax(-1)
    y.backward(gradient)
    assert torch.equal(private.SOFTMAX_BACKWARD(gradient, y.detach(), -1, y.dtype), x.grad)


def test_the_assertion_of_metadata() -> None:
    with pytest.raises(RuntimeError, match="dtype mismatch"):
        private.ASSERT_TENSOR_METADATA(torch.ones(1), dtype=torch.float64)


def test_a_schema_says_what_an_operator_writes() -> None:
    add = torch.ops.aten.add_.Tensor
    schema = private.schema_of(add)
    assert isinstance(add, private.OpOverload) and private.schema_of(print) is None
    assert schema.is_mutable and schema.returns[0].alias_info.is_write
    assert [argument.is_write for argument in schema.arguments] == [True, False, False]


@pytest.mark.system
def test_the_compiler_can_be_imported() -> None:
    private.import_compiler()
    assert "torch._dynamo" in sys.modules
    assert private.is_compiler_imported()


def test_the_innermost_saved_tensor_hooks() -> None:
    with torch.autograd.graph.saved_tensors_hooks(print, print), torch.autograd.graph.saved_tensors_hooks(id, repr):
        assert private.saved_tensor_hooks() == (id, repr)
    assert private.saved_tensor_hooks() is None


def test_autograd_nodes_are_numbered_in_order() -> None:
    first = private.next_node_number()
    y = torch.ones(1, requires_grad=True).sin()
    assert [private.node_number(y.grad_fn), private.node_number(y.cos().grad_fn)] == [first, first + 1]


def test_a_hook_sees_its_node_and_pass_and_can_wait_for_the_end() -> None:
    x = torch.ones(1, requires_grad=True)
    y, seen = x.sin(), []

    def hook(_: Any) -> None:
        seen.append((private.current_node(), private.current_backward_id()))
        private.after_backward(lambda: seen.append(x.grad is not None))

    y.grad_fn.register_prehook(hook)
    y.backward(retain_graph=True)
    y.backward()
    (node, first), complete, (_, second), _ = seen
    assert node is y.grad_fn and complete and 0 <= first < second
    assert private.current_node() is None and private.current_backward_id() == -1


def test_only_the_users_autograd_functions_are_custom() -> None:
    class Twice(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, x: Tensor) -> Tensor:
            return 2 * x

    x = torch.ones(1, requires_grad=True)
    with torch.library._scoped_library("shoal_test", "FRAGMENT") as library:
        library.define("twice(Tensor x) -> Tensor")
        library.impl("twice", lambda x: 2 * x, "CPU")
        torch.library.register_autograd("shoal_test::twice", lambda _, gradient: 2 * gradient, lib=library)
        assert private.custom_function_of(torch.ops.shoal_test.twice(x).grad_fn) is None
    assert private.custom_function_of(Twice.apply(x).grad_fn) is Twice
    assert private.custom_function_of(x.sin().grad_fn) is None


@pytest.mark.system
def test_the_scaler_steps_an_optimizer_that_handles_scaling_despite_an_overflow() -> None:
    x, scaler, found = nn.Parameter(torch.ones(1)), torch.amp.GradScaler("cpu"), []
    optimizer = torch.optim.SGD([x])
    optimizer.step = lambda: found.append(optimizer.found_inf.item())
    setattr(optimizer, private.HANDLES_LOSS_SCALING, True)
    scaler.scale(x * torch.inf).backward()
    scaler.step(optimizer)
    assert found == [1]


def test_step_hooks_run_only_for_an_initialised_optimizer() -> None:
    class Bare(torch.optim.Optimizer):
        def __init__(self) -> None: ...
        def step(self, closure: Any = None) -> Any: ...

    assert private.runs_step_hooks(torch.optim.SGD([torch.ones(1)])) and not private.runs_step_hooks(Bare())


def test_a_module_may_ask_ddp_to_ignore_parameters() -> None:
    module = nn.Linear(1, 1)
    assert private.ignored_by_ddp(module) == []
    nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["bias"])
    assert private.ignored_by_ddp(module) == ["bias"]


@pytest.mark.system
def test_a_gloo_group_takes_the_options() -> None:
    options = private.gloo_options("127.0.0.1", timedelta(seconds=30))
    group = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, private.with_timeout(options, timedelta(seconds=7)))
    assert group.options._timeout == timedelta(seconds=7) and len(group.options._devices) == 1


@pytest.mark.system
def test_the_default_store_is_the_default_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        before = store.num_keys()
        private.default_store().set("key", "value")
        assert store.num_keys() == before + 1
    finally:
        dist.destroy_process_group()


@pytest.mark.system
def test_a_marked_batch_is_compiled_once_for_all_sizes() -> None:
    graphs = []
    compiled = torch.compile(lambda x: x + 1, backend=lambda graph, _: graphs.append(graph) or graph, dynamic=False)
    private.mark_dynamic_batch(first := torch.ones(4, 2))
    compiled(first)
    compiled(torch.ones(3, 2))
    assert len(graphs) == 1


@pytest.mark.system
def test_a_failure_of_the_compiler_is_told_from_one_of_the_code() -> None:
    def broken(graph: object, inputs: object) -> None:
        raise ValueError("no compiler")

    with pytest.raises(Exception, match="no compiler") as caught:
        torch.compile(lambda x: x + 1, backend=broken)(torch.ones(2))
    assert private.is_compiler_error(caught.value) and not private.is_compiler_error(RuntimeError("shapes differ"))


@pytest.mark.system
def test_the_calls_of_distributed_checkpoints_are_recognised() -> None:
    from torch.distributed.checkpoint.state_dict import get_state_dict

    prefixes: list[str | None] = []
    initialising: list[bool] = []

    class Model(nn.Linear):
        def named_children(self) -> Any:
            prefixes.append(private.checkpoint_prefix())
            return super().named_children()

    model = Model(1, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: initialising.append(private.checkpoint_initialises_optimizer()))
    get_state_dict(nn.Sequential(model), optimizer)
    model.named_children()
    assert set(prefixes) == {"0.", None}
    get_state_dict(model, optimizer)
    optimizer.step()
    assert "" in prefixes and initialising == [True, False]


def test_lists_of_tensors_are_written_with_one_operator() -> None:
    vector = torch.ones(3, dtype=torch.bfloat16)
    views, values = [vector[:1], vector[1:]], [torch.tensor([1.0]), torch.tensor([2.0, 3.0])]
    with Recorder() as recorder:
        private.copy_each(views, values)
        private.add_each(views, values)
        private.scale_each(views[:1], 0.25)
    assert vector.tolist() == [0.5, 4.0, 6.0]
    assert len(recorder.operators) == 3

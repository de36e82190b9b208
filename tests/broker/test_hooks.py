"""Features declare their routes and tasks; the wiring has to construct every one that does."""

from __future__ import annotations

import inspect

import pytest

from broker import hooks
from broker.context import Context
from broker.server.routes import make_routes, route
from broker.server.worker_pool import WorkerPools
from tests.broker.routes import component_classes
from tests.broker.support import open_local
from trimq.wire.codes import RequestCode


class Base(hooks.Component):
    @hooks.on_term_begin
    @hooks.on_term_end
    def reset(self):
        return "base"

    @route(RequestCode.LIST_CUTS)
    async def serve(self, request): ...


class Derived(Base):
    def reset(self):
        return "derived"


def test_an_override_keeps_the_hooks_of_its_base():
    components = [Derived(), Base()]
    assert [each() for each in hooks.on_term_end.methods(components)] == ["derived", "base"]
    assert hooks.leader_task.methods(components) == []


def test_a_request_code_has_one_handler():
    with pytest.raises(ValueError, match="LIST_CUTS has two handlers"):
        make_routes([Base(), Derived()], WorkerPools.of(16), None, ())


@pytest.mark.trio
async def test_every_class_that_declares_something_is_added_once(monkeypatch, autojump_clock):
    added, add = [], Context.add
    monkeypatch.setattr(Context, "add", lambda self, component: added.append(component) or add(self, component))
    async with open_local():
        pass
    declaring = {each for each in component_classes() if each.markers and not inspect.isabstract(each)}
    assert declaring - {type(each) for each in added} == set()
    assert len({id(each) for each in added}) == len(added)

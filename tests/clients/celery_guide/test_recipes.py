"""The recipes for SQLAlchemy, the decorator and Temporal."""
import asyncio
import importlib
import pathlib
import sys

import pytest
import sqlalchemy
from sqlalchemy import orm
from temporalio import workflow
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

import distrilock


class Base(orm.DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    total = sqlalchemy.Column(sqlalchemy.Integer, default=0)
    token = sqlalchemy.Column(sqlalchemy.BigInteger, default=0)


def test_sqlalchemy_refuses_the_write_of_an_older_holder():
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    Session = orm.sessionmaker(engine)
    with Session.begin() as session:
        session.add(Customer(id=1))

    def rebill(token, recalculate):
        scope = {"update": sqlalchemy.update, "Customer": Customer, "recalculate": recalculate}
        exec(pathlib.Path("fence.py").read_text(), scope)
        scope["rebill"](Session, 1, token)

    for token, work in ((5, lambda total: rebill(6, lambda total: total + 1)), (4, pytest.fail)):
        with pytest.raises(sqlalchemy.exc.NoResultFound):
            rebill(token, work)
    assert Session().get(Customer, 1).total == 1


def test_decorator_holds_the_lock_during_each_call(distrilock_server):
    client = distrilock.create_client()
    holders = client.lock("backup")(lambda: len(client.who("backup")["held"]))
    assert [holders(), holders(), client.who("backup")["held"]] == [1, 1, []]


WORKFLOW = """
from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    import distrilock

print("imported", id(distrilock))

@workflow.defn
class Rebill:
    @workflow.run
    async def run(self):
        pass
"""


def test_temporal_does_not_load_the_client_again_for_a_workflow(tmp_path, monkeypatch, capsys):
    (tmp_path / "rebill_workflow.py").write_text(WORKFLOW)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    definition = workflow._Definition.must_from_class(importlib.import_module("rebill_workflow").Rebill)

    async def prepare():
        SandboxedWorkflowRunner().prepare_workflow(definition)

    asyncio.run(prepare())
    assert capsys.readouterr().out == f"imported {id(distrilock)}\n" * 2

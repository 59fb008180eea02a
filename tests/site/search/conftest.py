import pytest

from tests.site.search.colour_model import install_in
from tests.site.search.sites import Site


@pytest.fixture(scope="session")
def model_cache(tmp_path_factory):
    return install_in(tmp_path_factory.mktemp("search-model"))


@pytest.fixture
def site(tmp_path, model_cache, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "default-state"))
    monkeypatch.setattr("edgesdk.site.search.ranking._COUNTING_S", 600)  # on a busy machine too
    with Site(tmp_path, model_cache) as made:
        yield made

import pytest

pytestmark = pytest.mark.main

import pytest

pytestmark = pytest.mark.full

"""Two rows of the array of features, with IPVS. tests/lab/README.md runs all."""

import pytest
from lab.feature_pairs import rows, trial

pytestmark = pytest.mark.release  # CI has this subject with nftables

ROWS = (
    "method=DR check=PYTHON_CHECK user=nobody check_via_service=on access=on group=marks",
    "method=TUN family=6 check=TCP_CHECK+half_open check_via_service=on clients=redispatch mark=moved",
)


@pytest.mark.parametrize("row", ROWS, ids=("DR", "TUN"))
def test_features_work_together(row):
    trial.run(rows.parse(["dataplane=ipvs", *row.split()]))

"""Two rows of the array of features, with the nftables dataplane. tests/lab/README.md runs all."""

import pytest
from lab.feature_pairs import rows, trial

ROWS = (
    "method=FNAT check=PGSQL_CHECK user=nobody check_via_service=on clients=redispatch access=on "
    "syn_proxy=on address=vrrp replication=on mark=moved",
    "family=6 check=SSL_GET clients=observed persistence=on group=addresses guards=inhibit address=bgp",
)


@pytest.mark.release(only=["FULLNAT"])  # CI has other cases
@pytest.mark.parametrize("row", ROWS, ids=("FULLNAT", "NAT"))
def test_features_work_together(row):
    trial.run(rows.parse(row.split()))

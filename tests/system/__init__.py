"""One model test for the whole system: every feature of one application, under every operation, on real databases.

To add a feature, use it in `application`, say in `model` what it must do, and drive it in `operations`. To add an
operation, write one function in `operations`, and use it in `test_sequences`. If there is something new to read, write
one function in `checks`. A failure prints its sequence; SYSTEM_PATIENCE_S=2 makes it fail sooner while you shorten it.

| file | job |
| --- | --- |
| `application`, `releases` | a shop that uses every feature, and the parts of it that change in three releases |
| `outside` | the clock and the services around the shop, which no restore takes back |
| `model` | what the shop must do, in plain Python |
| `deployment`, `databases` | the real nodes, workers, projections, command line and databases |
| `crashes` | ends a node without a hand-off, or a background task |
| `operations` | what customers and operators do, each to the deployment and to the model |
| `checks` | what must hold after every operation |
| `machine` | runs operations and checks, as a fixed or a generated sequence |
"""

import pytest

pytest.register_assert_rewrite("tests.system.checks", "tests.system.operations")

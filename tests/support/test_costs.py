from tests.support.costs import costly


def test_what_exceeds_the_budget_is_left_out_beginning_with_further_cases():
    costs = {"a::cheap": 0.1, "a::twice[1]": 2, "a::twice[2]": 2, "a::once": 3, "a::test_every_crash_point": 9}
    assert costly(costs, budget_s=17) == []
    assert costly(costs, budget_s=15) == ["a::twice[2]"]
    assert costly(costs, budget_s=0) == ["a::once", "a::twice[1]", "a::twice[2]"]

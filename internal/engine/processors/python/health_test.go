package python

import (
	"strconv"
	"strings"
	"testing"
)

// simulateSlot applies the policy to a series of records, where '.' is good, 'b' is bad, and 'X' breaks its process.
// Each record is called in the given roles until it succeeds. Postponed retries follow all earlier attempts.
func simulateSlot(records string, roles []callRole, postpones bool) (loads, failed int) {
	var policy processReplacementPolicy
	var health processHealth
	isBroken := false
	type attempt struct {
		record rune
		number int
	}
	var queue []attempt
	for _, record := range records {
		queue = append(queue, attempt{record, 0})
	}

	for len(queue) > 0 {
		next := queue[0]
		queue = queue[1:]
		if policy.shouldReplace(&health, roles[next.number]) {
			policy.recordReplacement(&health)
			health = processHealth{}
			isBroken = false
			loads++
		}
		isBroken = isBroken || next.record == 'X'
		if !isBroken && next.record == '.' {
			policy.recordSuccess(&health, health.failedCallCount)
			continue
		}
		policy.recordFailure(&health, roles[next.number], errorSite(strconv.FormatBool(isBroken)))
		next.number++
		switch {
		case next.number == len(roles):
			failed++
		case postpones:
			queue = append(queue, next)
		default:
			queue = append([]attempt{next}, queue...)
		}
	}
	return loads + 1, failed
}

func TestReplacementPolicy_BoundsLoadsAndFailures(t *testing.T) {
	retried := []callRole{roleFirstCall, roleIntermediateAttempt, roleIntermediateAttempt, roleLastRetry}
	once := []callRole{roleFirstCall}
	probed := []callRole{roleOutageProbe}
	for name, test := range map[string]struct {
		records          string
		roles            []callRole
		maxLoads, failed int
	}{
		"broken":                   {"....X..........", retried, 4, 1},
		"broken without retries":   {"....X..........", once, 2, 4},
		"broken after bad records": {"b.b.X..........", retried, 4, 3},
		"broken again at once":     {".X...X..", retried, 5, 2},
		"broken by neighbours":     {".XXX......", retried, 6, 3},
		"often broken":             {strings.Repeat("X.........", 20), retried, 42, 20},
		"broken before a probe":    {".X...", probed, 2, 1},
		"scattered bad records":    {strings.Repeat("b.........", 100), retried, 2, 100},
		"runs of bad records":      {strings.Repeat("bbbbb.....", 100), once, 2, 500},
		"only bad records":         {strings.Repeat("b", 1000), retried, 12, 1000},
		"broken after an outage":   {strings.Repeat("b", 1000) + "X" + strings.Repeat(".", 100), probed, 25, 1024},
	} {
		for _, postpones := range []bool{false, true} {
			if loads, failed := simulateSlot(test.records, test.roles, postpones); loads > test.maxLoads || failed != test.failed {
				t.Errorf("%s (postponed: %t): %d loads and %d failed records, want at most %d and exactly %d",
					name, postpones, loads, failed, test.maxLoads, test.failed)
			}
		}
	}
}

func TestReplacementPolicy_OnlyALaterCallClearsSuspicion(t *testing.T) {
	var policy processReplacementPolicy
	var health processHealth
	policy.recordFailure(&health, roleFirstCall, "error")
	for failuresAtStart, want := range []bool{true, false} {
		policy.recordSuccess(&health, failuresAtStart)
		if policy.shouldReplace(&health, roleLastRetry) != want || policy.shouldRunExclusively(roleLastRetry) != want {
			t.Errorf("after a call that began at %d failures, suspicion should be %t", failuresAtStart, want)
		}
	}
}

func TestReplacementPolicy_LimitsRememberedErrors(t *testing.T) {
	var policy processReplacementPolicy
	var health processHealth
	for i := range 2 * maxErrorSites {
		policy.recordFailure(&health, roleFirstCall, errorSite(strconv.Itoa(i)))
		policy.recordSuccess(&health, health.failedCallCount)
	}
	if len(policy.harmlessErrors) != maxErrorSites {
		t.Errorf("%d errors are remembered", len(policy.harmlessErrors))
	}
}

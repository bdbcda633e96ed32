package session

import (
	"strings"
	"testing"
	"time"
)

// TestConfig_ValidateReportsAllErrors checks that Validate reports all errors together, so that an operator has to
// correct a configuration only once.
func TestConfig_ValidateReportsAllErrors(t *testing.T) {
	err := Config{Slots: 0, DrainGracePeriod: -1}.Validate()
	for _, part := range []string{"slots", "drain"} {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("the faults %q do not tell of %s", err, part)
		}
	}
	if err := (Config{Slots: 1}).Validate(); err != nil {
		t.Error(err)
	}
}

// TestMachine_PanicsIfUnknownLeaseFinishes checks that the machine panics if the shell reports the end of a lease that
// isn't running.
func TestMachine_PanicsIfUnknownLeaseFinishes(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("it went on")
		}
	}()
	newAttachedMachine(1).Step(0, 1, LeaseFinished{})
}

func TestTime_AddSaturates(t *testing.T) {
	if got := Time(1 << 61).Add(99999 * 24 * time.Hour); got != never {
		t.Errorf("the deadline is %d", got)
	}
}

package session

import (
	"strings"
	"testing"
	"time"
)

// TestCheckTellsAll checks that Check reports all errors together, so that an operator has to correct a
// configuration only once.
func TestCheckTellsAll(t *testing.T) {
	err := Config{Slots: 0, Drain: -1}.Check()
	for _, part := range []string{"slots", "drain"} {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("the faults %q do not tell of %s", err, part)
		}
	}
	if err := (Config{Slots: 1}).Check(); err != nil {
		t.Error(err)
	}
}

// TestStrangeFinishedPanics checks that the machine panics if the shell reports the end of a lease that isn't
// running.
func TestStrangeFinishedPanics(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("it went on")
		}
	}()
	attachedMachine(1).Step(0, 1, Finished{})
}

func TestALongTimeDoesNotOverflow(t *testing.T) {
	if got := Time(1 << 61).Add(99999 * 24 * time.Hour); got != never {
		t.Errorf("the deadline is %d", got)
	}
}

package verdict

import (
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

func TestVerdict_InvariantsHoldForRandomBatches(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	classes := slices.Sorted(maps.Keys(PolicyByClass))
	for range 50_000 {
		var c FailedBatch
		for _, field := range reflect.ValueOf(&c).Elem().Fields() {
			if field.Kind() == reflect.Bool {
				field.SetBool(r.IntN(2) == 0)
			}
		}
		class := classes[r.IntN(len(classes))]
		c.LastErrorClass = class
		action := c.DecideAfterFailure(class).Action
		isOutsideCause := class == model.ClassDiskFull || class == model.ClassUnavailable || class == model.ClassExpired && !c.CallRetriesExhausted
		switch {
		case c.CannotStartAgain && slices.Contains([]Action{Retry, RetryWithAllSlots, RetryAfterBackoff, SplitInHalf}, action):
			t.Fatalf("a batch that may not start again is retried: %+v", c)
		case isOutsideCause && action == DeadLetter:
			t.Fatalf("records are dead-lettered for an outside cause: %+v", c)
		case c.MayBeBeyondQueryLimit && action == FailJob:
			t.Fatalf("a job fails for a batch that it may not need: %+v", c)
		}

		// A batch that was set aside is decided later from its last error alone.
		later := c.DecideWhenRerunForbidden().Action
		if isOutsideCause && !c.CallRetriesExhausted && (later == Bisect || later == DeadLetter) {
			t.Fatalf("a batch that was set aside is searched for bad records after an outside cause: %+v", c)
		}
	}
}

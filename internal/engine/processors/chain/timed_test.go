package chain

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// slowCopyStep copies its input byte by byte, and waits for the given duration per byte.
func slowCopyStep(each time.Duration) stepFunc {
	return func(ctx context.Context, in processor.Input, out processor.Output) error {
		r, err := in.Parts[0].OpenText(ctx)
		for b := make([]byte, 1); err == nil; {
			if n, _ := r.Read(b); n == 0 {
				break
			}
			time.Sleep(each) // the test uses a fake clock, so this takes no real time
			_, err = out.Write(b)
		}
		return err
	}
}

func TestRunTimed_ExcludesBlockedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		links := []PreparedStep{{Step: repeatTextStep("x", 10)}, {Step: slowCopyStep(time.Second)}, {Step: slowCopyStep(time.Hour)}, {Step: slowCopyStep(time.Minute)}}
		got, err := RunTimed(t.Context(), &processor.Attempt{}, links, processor.Input{}, &memoryOutput{})
		if want := []time.Duration{0, 10 * time.Second, 10 * time.Hour, 10 * time.Minute}; err != nil || !slices.Equal(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	})
}

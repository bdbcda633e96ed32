package chain

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// slowly copies its input byte by byte, and waits for the given duration per byte.
func slowly(each time.Duration) stepFunc {
	return func(ctx context.Context, in processor.Input, out processor.Output) error {
		r, err := in.Parts[0].Open(ctx)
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

func TestTimesLeaveOutWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		links := []Link{{Step: write("x", 10)}, {Step: slowly(time.Second)}, {Step: slowly(time.Hour)}, {Step: slowly(time.Minute)}}
		got, err := Timed(t.Context(), &processor.Attempt{}, links, processor.Input{}, &gathered{})
		if want := []time.Duration{0, 10 * time.Second, 10 * time.Hour, 10 * time.Minute}; err != nil || !slices.Equal(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	})
}

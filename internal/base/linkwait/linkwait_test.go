package linkwait

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

// pass lets the fake clock of a synctest bubble advance.
func pass(seconds time.Duration) { time.Sleep(seconds * time.Second) }

func expect(t *testing.T, m *Meter, seconds time.Duration, link Link) {
	t.Helper()
	if got, most := m.Waited(); got != seconds*time.Second || got > 0 && most != link {
		t.Errorf("waited %v, mostly for link %d; want %d s for link %d", got, most, seconds, link)
	}
}

func TestOverlappingWaitsCountOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		ctx := With(t.Context(), &m)
		pass(100)
		first, second := On(ctx, Origin), On(ctx, Origin)
		pass(2)
		expect(t, &m, 2, Origin) // waits that are still in progress count too
		third := On(ctx, Worker)
		first()
		pass(1)
		second()
		pass(4)
		third()
		pass(100)
		expect(t, &m, 7, Worker)
	})
}

func TestBackgroundCountsOnlyWhileItIsAwaited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var a, b, shared, ahead Meter
		ofA, ofB := With(t.Context(), &a), With(t.Context(), &b)
		transfer := On(With(ofA, &ahead), Store)
		defer For(With(ofA, &shared), &ahead)()
		pass(10) // neither attempt is waiting, so this time doesn't count
		expect(t, &a, 0, Store)
		waitOfA := For(ofA, &shared)
		pass(1)
		waitOfB := For(ofB, &shared)
		pass(2)
		transfer()
		pass(10) // no transfer is in progress, so this time doesn't count
		transfer = On(With(ofA, &ahead), Store)
		pass(4)
		waitOfA()
		pass(8)
		waitOfB()
		transfer()
		expect(t, &a, 7, Store)
		expect(t, &b, 14, Store)
	})
}

func TestReaderCountsOnlyItsReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		from, to := io.Pipe()
		time.AfterFunc(5*time.Second, func() { to.Close() })
		r := Reader(With(t.Context(), &m), Bucket, from)
		pass(2)
		if _, err := io.ReadAll(r); err != nil {
			t.Fatal(err)
		}
		expect(t, &m, 3, Bucket)
	})
}

func TestAContextNeedsNoMeter(t *testing.T) {
	On(context.Background(), Origin)()
	For(context.Background(), &Meter{})()
}

package netwait

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

// advanceSeconds lets the fake clock of a synctest bubble advance.
func advanceSeconds(seconds time.Duration) { time.Sleep(seconds * time.Second) }

func wantTotalWait(t *testing.T, m *Meter, seconds time.Duration, link Destination) {
	t.Helper()
	if got, most := m.TotalWait(); got != seconds*time.Second || got > 0 && most != link {
		t.Errorf("waited %v, mostly for link %d; want %d s for link %d", got, most, seconds, link)
	}
}

func TestMeter_CountsOverlappingWaitsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		ctx := WithMeter(t.Context(), &m)
		advanceSeconds(100)
		first, second := Begin(ctx, SSHClient), Begin(ctx, SSHClient)
		advanceSeconds(2)
		wantTotalWait(t, &m, 2, SSHClient) // waits that are still in progress count too
		third := Begin(ctx, Worker)
		first()
		advanceSeconds(1)
		second()
		advanceSeconds(4)
		third()
		advanceSeconds(100)
		wantTotalWait(t, &m, 7, Worker)
	})
}

func TestMeter_CountsBackgroundWorkOnlyWhileAwaited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var a, b, shared, ahead Meter
		ofA, ofB := WithMeter(t.Context(), &a), WithMeter(t.Context(), &b)
		transfer := Begin(WithMeter(ofA, &ahead), Store)
		defer BeginWaitOnMeter(WithMeter(ofA, &shared), &ahead)()
		advanceSeconds(10) // neither attempt is waiting, so this time doesn't count
		wantTotalWait(t, &a, 0, Store)
		waitOfA := BeginWaitOnMeter(ofA, &shared)
		advanceSeconds(1)
		waitOfB := BeginWaitOnMeter(ofB, &shared)
		advanceSeconds(2)
		transfer()
		advanceSeconds(10) // no transfer is in progress, so this time doesn't count
		transfer = Begin(WithMeter(ofA, &ahead), Store)
		advanceSeconds(4)
		waitOfA()
		advanceSeconds(8)
		waitOfB()
		transfer()
		wantTotalWait(t, &a, 7, Store)
		wantTotalWait(t, &b, 14, Store)
	})
}

func TestMeteredReader_CountsOnlyTimeInRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		from, to := io.Pipe()
		time.AfterFunc(5*time.Second, func() { to.Close() })
		r := NewMeteredReader(WithMeter(t.Context(), &m), Bucket, from)
		advanceSeconds(2)
		if _, err := io.ReadAll(r); err != nil {
			t.Fatal(err)
		}
		wantTotalWait(t, &m, 3, Bucket)
	})
}

func TestBegin_AcceptsContextWithoutMeter(t *testing.T) {
	Begin(context.Background(), SSHClient)()
	BeginWaitOnMeter(context.Background(), &Meter{})()
}

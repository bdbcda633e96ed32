package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// reportPool sends a pool's report, and returns the answer.
func (w *testCoordinator) reportPool(p *pb.Pool) *pb.ReportPoolResponse {
	w.Helper()
	answer, err := w.client.ReportPool(w.ctx, &pb.ReportPoolRequest{Pool: p})
	must.OK(w, err)
	return answer
}

func TestScalePool_ValidatesRequest(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		n := func(n uint32) *uint32 { return &n }
		scale := func(pool string, least, most *uint32, want string) {
			t.Helper()
			response, err := pb.NewFleetServiceClient(w.conn).ScalePool(w.ctx, &pb.ScalePoolRequest{Pool: pool, Min: least, Max: most})
			p := response.GetPool()
			got := fmt.Sprintf("%s: %d to %d, %v", p.GetName(), p.GetRequested().GetMin(), p.GetRequested().GetMax(), err)
			if !strings.Contains(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		scale("", n(2), n(2), "started by hand")
		w.reportPool(&pb.Pool{Name: "lab", Launcher: "ssh", Min: 1, Max: 3, Capacity: 4})
		scale("", n(4), n(4), "lab: 4 to 4")
		scale("", n(0), nil, "lab: 0 to 3")
		scale("", nil, n(2), "lab: 1 to 2")
		scale("", n(4), nil, "raise --max")
		scale("", n(0), n(0), "0 workers")
		scale("", n(5), n(5), "more hosts")
		scale("lob", n(2), n(2), `no pool "lob"`)
		w.reportPool(&pb.Pool{Name: "here", Launcher: "local", Min: 2, Max: 2, Capacity: 8})
		scale("", n(2), n(2), "(here, lab): choose one with --pool")
		scale("here", n(6), n(6), "here: 6 to 6")
		scale("here", nil, n(6), "fixed size")
		scale("here", n(9), n(9), "at most 8")
		w.reportPool(&pb.Pool{Name: "own", Max: 2})
		scale("own", n(1), n(1), "doesn't support")
	})
}

func TestScalePool_FailsIfPoolStopsReporting(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.reportPool(&pb.Pool{Name: "p", Max: 2, Capacity: 9})
		_, err := w.client.ScalePool(w.ctx, &pb.ScalePoolRequest{Max: new(uint32(6))})
		w.wantError("scale", err, api.Unavailable)
	})
}

// The leader dies after it has accepted a request, but before the pool's next report.
func TestScalePool_SurvivesFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		p := &pb.Pool{Name: "p", Min: 2, Max: 2, Capacity: 9}
		first.reportPool(p)
		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		client, err := api.Dial(firstAddress+","+secondAddress, api.WithGRPC(net.options()...))
		must.OK(t, err)
		defer client.Close()
		done := make(chan error, 1)
		go func() {
			_, err := client.ScalePool(second.ctx, &pb.ScalePoolRequest{Min: new(uint32(6)), Max: new(uint32(6))})
			done <- err
		}()
		time.Sleep(time.Second)
		first.kill()
		time.Sleep(15 * time.Second)

		second.reportPool(p)
		time.Sleep(3 * time.Second)
		requested := second.reportPool(p).GetRequested()
		if len(done) > 0 {
			t.Fatalf("the call returned before the pool adopted the range: %v", <-done)
		}
		p.Min, p.Max = requested.GetMin(), requested.GetMax()
		if wanted := second.reportPool(p).GetWanted(); wanted != 6 {
			t.Errorf("the new leader wants %d workers, want 6", wanted)
		}
		must.OK(t, <-done)
	})
}

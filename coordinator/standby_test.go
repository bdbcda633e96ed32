package coordinator

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
)

// lasting is a config of a coordinator whose jobs outlive it.
func lasting(s store.Store, address string) Config {
	return Config{Store: s, Lasting: true, Address: address}
}

// both is a client that knows two coordinators.
func (n *network) both(t *testing.T) *api.Client {
	client, err := api.Dial(one+","+two, n.options()...)
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// A coordinator that was killed goes on where it was: jobs, what is done of them,
// keys, cordons and results.
func TestJobsOutliveTheirCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		w := newWorld(t, net, lasting(s, one))
		f := w.attach("w1", 1)
		done := w.runJob(f, 2, func(i int64) string { return fmt.Sprint("kept ", i, "\n") })
		told, err := w.client.Submit(w.ctx, spec(), "key")
		w.must(err)
		f.credit(4)
		f.plan(planOf(3))
		leases := f.grants(3)
		f.done(leases[0], "a")
		_, err = w.client.Cordon(w.ctx, named("w1"))
		w.must(err)
		w.kill()
		w.close()

		w = newWorld(t, net, lasting(s, one))
		defer w.close()
		if got := w.read(done.GetId()); got != "kept 0\nkept 1\n" {
			t.Errorf("the result of the job that was done is %q", got)
		}
		if again, err := w.client.Submit(w.ctx, spec(), "key"); err != nil || again.GetId() != told.GetId() || again.GetStats().GetBatchesDone() != 1 {
			t.Errorf("the job of that key is %v, %v", again, err)
		}
		if got := w.workers()["w1"]; got.GetState() != pb.WorkerState_WORKER_STATE_AWAY {
			t.Errorf("its worker is %v", got)
		}
		back := w.dial() // it has finished one lease, and runs the other
		back.introduce(&pb.Attach{
			Protocol: api.Protocol, Worker: "w1", Session: 2, Slots: 4, Processors: []string{"command:*"},
			Leases: []*pb.HeldLease{heldOf(leases[2])}, Outcomes: []*pb.Outcome{outcome(leases[1], "b")},
		})
		if kept := back.said.Attached.GetKeep(); len(kept) != 1 {
			t.Errorf("its lease is answered by %v", back.said.Attached)
		}
		if a := back.ack(); a.GetRefused() != "" {
			t.Errorf("what it had finished is refused: %s", a.GetRefused())
		}
		if got := w.workers()["w1"]; got.GetState() != pb.WorkerState_WORKER_STATE_CORDONED {
			t.Errorf("it is back as %v", got)
		}
		back.done(leases[2], "c")
		w.until(told.GetId(), pb.JobState_JOB_STATE_DONE)
		if got := w.read(told.GetId()); got != "abc" {
			t.Errorf("the result is %q", got)
		}
	})
}

// Of two coordinators one leads, and the other one takes over when that is killed.
// Clients don't notice, and nothing that was done or runs is done again.
func TestAStandByTakesOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		first := newWorld(t, net, lasting(s, one))
		defer first.close()
		f := first.attach("w1", 1)
		second := newWorld(t, net, lasting(s, two))
		defer second.close()
		pass(10 * time.Second)
		_, err := second.client.List(second.ctx, 0)
		if e := second.refused("a stand-by", err, api.NotLeader); e.Leader != one {
			t.Errorf("the leader is said to be at %q", e.Leader)
		}
		second.refused("a worker at a stand-by", second.dial().ended(), api.NotLeader)

		client := net.both(t)
		defer client.Close()
		told, err := client.Submit(first.ctx, spec(), "")
		first.must(err)
		f.credit(3)
		f.plan(planOf(2))
		leases := f.grants(2)
		f.done(leases[0], "a")
		states := make(chan *pb.Job, 100)
		go func() {
			defer close(states)
			for told, err := range client.Watch(first.ctx, told.GetId()) {
				if err != nil {
					t.Errorf("the watch: %v", err)
				}
				states <- told
			}
		}()
		read := make(chan result, 1)
		go func() {
			r, err := client.Result(first.ctx, told.GetId())
			if err != nil {
				read <- result{"", err}
				return
			}
			data, err := io.ReadAll(r)
			read <- result{string(data), err}
		}()
		synctest.Wait()
		first.kill()
		killed := time.Now()
		_, err = client.List(second.ctx, 0)
		second.must(err)
		if took := time.Since(killed); took > 2*time.Second {
			t.Errorf("the next one leads after %v", took)
		}
		back := second.dial()
		back.introduce(&pb.Attach{
			Protocol: api.Protocol, Worker: "w1", Session: 2, Slots: 4, Processors: []string{"command:*"}, Leases: []*pb.HeldLease{heldOf(leases[1])},
		})
		if kept := back.said.Attached.GetKeep(); len(kept) != 1 {
			t.Errorf("its lease is answered by %v", back.said.Attached)
		}
		back.done(leases[1], "b")
		if r := <-read; r.err != nil || r.data != "ab" {
			t.Errorf("the result is %q, %v", r.data, r.err)
		}
		var last *pb.Job
		for told := range states {
			last = told
		}
		if last.GetState() != pb.JobState_JOB_STATE_DONE || last.GetStats().GetBatchesDone() != 2 || last.GetStats().GetRetries() != 0 {
			t.Errorf("it ended as %v", last)
		}
	})
}

// gated is a store that can be closed, for ever or for a second: whoever writes then waits.
type gated struct {
	store.Store
	closed, slow atomic.Bool
}

func (g *gated) Create(ctx context.Context, name string, content io.Reader) error {
	if g.closed.Load() {
		<-ctx.Done()
	} else if g.slow.Load() {
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
		}
	}
	if ctx.Err() != nil {
		return errors.New("the store does not answer")
	}
	return g.Store.Create(ctx, name, content)
}

// A coordinator that is told to stop writes down first what it knows, however slow its store
// is. One whose store fails does not wait for it.
func TestALeaderStops(t *testing.T) {
	for name, set := range map[string]func(*gated){
		"and its store is slow": func(s *gated) { s.slow.Store(true) },
		"and its store fails":   func(s *gated) { s.closed.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, net := &gated{Store: store.NewMemory()}, &network{}
				first := newWorld(t, net, lasting(s, one))
				defer first.close()
				f := first.attach("w1", 1)
				told, err := first.client.Submit(first.ctx, spec(), "")
				first.must(err)
				f.credit(2)
				f.plan(planOf(3))
				lease := f.grant()
				set(s)
				f.report(outcome(lease, "a"))
				synctest.Wait()
				stopped := time.Now()
				first.kill()
				if took := time.Since(stopped); took > 10*time.Second {
					t.Errorf("it has stopped after %v", took)
				}
				written := !s.closed.Swap(false)
				second := newWorld(t, net, lasting(s, two))
				defer second.close()
				pass(time.Minute)
				got, err := second.client.Get(second.ctx, told.GetId())
				second.must(err)
				if done := got.GetStats().GetBatchesDone(); (done == 1) != written {
					t.Errorf("the next one knows of %d batches that are done", done)
				}
			})
		})
	}
}

// A leader that can't write promises nothing, and grants nothing new; another one
// takes over, and when the first can write again it learns so, and follows.
func TestALeaderWithoutItsStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &network{}
		own := &gated{Store: s}
		first := newWorld(t, net, lasting(own, one))
		defer first.close()
		f := first.attach("w1", 1)
		told, err := first.client.Submit(first.ctx, spec(), "")
		first.must(err)
		f.credit(3)
		f.plan(planOf(3))
		leases := f.grants(2)
		own.closed.Store(true)

		f.report(outcome(leases[0], "a"))
		f.credit(1)
		lost := make(chan error, 1)
		go func() {
			_, err := first.client.Cancel(first.ctx, told.GetId(), "")
			lost <- err
		}()
		pass(7 * time.Second)
		if len(f.said.Acks) > 0 {
			t.Errorf("it promises: %v", &f.said)
		}
		if e := first.refused("the cancel", <-lost, api.Unavailable); !strings.Contains(e.Message, "store") || !strings.Contains(e.Message, "may still take effect") {
			t.Errorf("who waits for a promise is told %q", e.Message)
		}
		_, err = first.client.Get(first.ctx, told.GetId())
		if e := first.refused("a question", err, api.Unavailable); !strings.Contains(e.Message, "store") || strings.Contains(e.Message, "may still take effect") {
			t.Errorf("it is told %q", e.Message)
		}

		second := newWorld(t, net, lasting(s, two))
		defer second.close()
		pass(2 * time.Second)
		j, err := second.client.Get(second.ctx, told.GetId())
		second.must(err)
		if j.GetState() != pb.JobState_JOB_STATE_RUNNING {
			t.Errorf("the cancel that was never promised has made it %v", j.GetState())
		}
		own.closed.Store(false)
		first.refused("the worker", f.ended(), api.Unavailable)
		pass(time.Second)
		_, err = first.client.Get(first.ctx, told.GetId())
		if e := first.refused("the first one", err, api.NotLeader); e.Leader != two {
			t.Errorf("the leader is said to be at %q", e.Leader)
		}
	})
}

// Who can't take over since the store fails says so, and does it later.
func TestAnHeirWithoutTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := &gated{Store: store.NewMemory()}, &network{}
		first, second := newWorld(t, net, lasting(s, one)), newWorld(t, net, lasting(s, two))
		defer first.close()
		defer second.close()
		s.closed.Store(true)
		first.kill()
		pass(10 * time.Second)
		_, err := second.client.List(second.ctx, 0)
		if e := second.refused("a call", err, api.Unavailable); !strings.Contains(e.Message, "store") {
			t.Errorf("it is told %q", e.Message)
		}
		s.closed.Store(false)
		pass(time.Minute)
		_, err = second.client.List(second.ctx, 0)
		second.must(err)
	})
}

// A coordinator whose store does not answer at its start says so.
func TestAStartWithoutTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := &gated{Store: store.NewMemory()}
		own.closed.Store(true)
		w := newWorld(t, &network{}, lasting(own, one))
		defer w.close()
		began := time.Now()
		_, err := w.client.List(w.ctx, 0)
		if e := w.refused("a call", err, api.Unavailable); !strings.Contains(e.Message, "store") || time.Since(began) > 10*time.Second {
			t.Errorf("it is told %q after %v", e.Message, time.Since(began))
		}
		own.closed.Store(false)
		pass(time.Minute)
		_, err = w.client.List(w.ctx, 0)
		w.must(err)
	})
}

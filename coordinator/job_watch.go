package coordinator

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/rawproto"
)

// watchEvery is the shortest time between two updates of a job. A watcher's first update and the job's final
// update are sent without delay.
const watchEvery = 100 * time.Millisecond

// update is a WatchJobResponse that all watchers of a job share. It is encoded only once, by the first watcher
// that sends it.
type update struct {
	encode func() ([]byte, error)
	last   bool // the job has ended
}

// watchers are the WatchJob streams of one job. Only the owner goroutine uses them.
type watchers struct {
	// streams has a channel for each stream. The channel holds the newest update that the stream has not sent yet.
	streams   map[chan update]struct{}
	notBefore model.Time // the earliest time of the next update
	scheduled bool       // a timer will publish the next update
}

// watch sends a job's updates until the job has ended.
func (l *leader) watch(ctx context.Context, id model.JobID, stream grpc.ServerStream) error {
	caller := admission.CallerName(ctx)
	if !l.watchers.TryAcquire(caller, 1) {
		return l.watchers.ExhaustedError()
	}
	defer l.watchers.Release(caller, 1)
	updates := make(chan update, 1)
	defer l.later(func() {
		if j := l.jobs[id]; j != nil {
			delete(j.watchers.streams, updates)
		}
	})
	u, err := ask(ctx, l, func() (update, error) {
		if j, err := l.find(id); err == nil {
			j.watchers.add(updates, l.now)
		}
		return l.update(id), nil
	})
	for err == nil {
		if err = u.send(ctx, stream); err != nil || u.last {
			break
		}
		select {
		case u = <-updates:
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	return err
}

// send sends the update, and blocks until it is written to the connection. So a client that doesn't read ties up
// only one update, and a slow client skips to the newest update.
func (u update) send(ctx context.Context, stream grpc.ServerStream) error {
	data, err := u.encode()
	if err != nil {
		return err
	}
	written := make(chan struct{})
	if err := stream.SendMsg(&rawproto.TrackedMessage{Data: data, OnWritten: func() { close(written) }}); err != nil {
		return err
	}
	select {
	case <-written:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (w *watchers) add(stream chan update, now model.Time) {
	if len(w.streams) == 0 {
		w.streams = map[chan update]struct{}{}
		w.notBefore = now.Add(watchEvery)
	}
	w.streams[stream] = struct{}{}
}

// update returns the current view of a job.
func (l *leader) update(id model.JobID) update {
	view, err := l.advisedView(id)
	if err != nil {
		return update{encode: func() ([]byte, error) { return nil, err }}
	}
	encode := func() ([]byte, error) { return proto.Marshal(&pb.WatchJobResponse{Job: view()}) }
	return update{sync.OnceValues(encode), l.ledger.State().Job(id).Phase.HasEnded()}
}

// publishSoon schedules an update for a job that has changed. Updates are at least watchEvery apart.
func (l *leader) publishSoon(j *job) {
	w := &j.watchers
	if len(w.streams) == 0 || w.scheduled {
		return
	}
	w.scheduled = true
	time.AfterFunc(w.notBefore.Sub(l.now), func() {
		l.later(func() {
			w.scheduled = false
			l.publish(j)
		})
	})
}

// publish sends a job's current view to its watchers, as soon as the facts behind the view are durable. A watcher
// that arrives in the meantime doesn't get this update, because its first view is newer.
func (l *leader) publish(j *job) {
	if len(j.watchers.streams) == 0 {
		return
	}
	j.watchers.notBefore = l.now.Add(watchEvery)
	u := l.update(j.id)
	streams := slices.Collect(maps.Keys(j.watchers.streams))
	l.dispatcher.WhenDurable(func() {
		for _, stream := range streams {
			next := u
			select {
			case unsent := <-stream:
				if unsent.last { // keep the final update, even if the job is then removed or retried
					next = unsent
				}
			default:
			}
			stream <- next
		}
	})
}

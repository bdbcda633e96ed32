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

// WatchJob streams a job's state to its watchers, without letting them slow down the event loop:
//
//  1. scheduleWatchUpdate is called when the job changes, and limits the rate of updates.
//  2. publishWatchUpdate builds one update for all watchers. Once its facts are durable, it puts the update into each
//     watcher's channel, where it replaces any update that is still unsent.
//  3. streamJobUpdates, in the watcher's own goroutine, sends the update to the client.

// minWatchUpdateInterval is the shortest time between two updates of a job. A watcher's first update and the job's
// final update are sent without delay.
const minWatchUpdateInterval = 100 * time.Millisecond

// watchUpdate is a WatchJobResponse that all watchers of a job share. It is encoded only once, by the first watcher
// that sends it.
type watchUpdate struct {
	encode  func() ([]byte, error)
	isFinal bool // the job has ended
}

// jobWatchers are the WatchJob streams of one job. Only the event loop uses them.
type jobWatchers struct {
	// streams has a channel for each stream. The channel holds the newest update that the stream has not sent yet.
	streams             map[chan watchUpdate]struct{}
	nextUpdateAllowedAt model.Time // the earliest time of the next update
	isUpdateScheduled   bool       // a timer will publish the next update
}

// streamJobUpdates sends a job's updates until the job has ended.
func (l *leader) streamJobUpdates(ctx context.Context, id model.JobID, stream grpc.ServerStream) error {
	caller := admission.CallerName(ctx)
	if !l.watcherBudget.TryAcquire(caller, 1) {
		return l.watcherBudget.ExhaustedError()
	}
	defer l.watcherBudget.Release(caller, 1)

	updates := make(chan watchUpdate, 1)
	defer l.enqueueUncancellable(func() {
		if j := l.jobs[id]; j != nil {
			delete(j.watchers.streams, updates)
		}
	})
	update, err := runOnEventLoop(ctx, l, func() (watchUpdate, error) {
		if j, err := l.lookUpJobEntry(id); err == nil {
			j.watchers.add(updates, l.now)
		}
		return l.buildWatchUpdate(id), nil
	})
	if err != nil {
		return err
	}

	for {
		if err := update.send(ctx, stream); err != nil {
			return err
		}
		if update.isFinal {
			return nil
		}
		select {
		case update = <-updates:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// send sends the update, and blocks until it is written to the connection. This means that a client that doesn't read
// ties up only one update, and a slow client skips to the newest update.
func (u watchUpdate) send(ctx context.Context, stream grpc.ServerStream) error {
	data, err := u.encode()
	if err != nil {
		return err
	}

	written := make(chan struct{})
	if err := stream.SendMsg(&rawproto.MessageWithCallback{Data: data, OnWritten: func() { close(written) }}); err != nil {
		return err
	}
	return awaitSignal(ctx, written)
}

func (w *jobWatchers) add(stream chan watchUpdate, now model.Time) {
	if len(w.streams) == 0 {
		w.streams = map[chan watchUpdate]struct{}{}
		w.nextUpdateAllowedAt = now.Add(minWatchUpdateInterval)
	}
	w.streams[stream] = struct{}{}
}

// buildWatchUpdate returns the current view of a job.
func (l *leader) buildWatchUpdate(id model.JobID) watchUpdate {
	finishView, err := l.prepareJobViewWithAdvice(id)
	if err != nil {
		return watchUpdate{encode: func() ([]byte, error) { return nil, err }}
	}
	encode := func() ([]byte, error) { return proto.Marshal(&pb.WatchJobResponse{Job: finishView()}) }
	return watchUpdate{encode: sync.OnceValues(encode), isFinal: l.ledger.State().Job(id).Phase.HasEnded()}
}

// scheduleWatchUpdate schedules an update for a job that has changed. Updates are at least minWatchUpdateInterval
// apart.
func (l *leader) scheduleWatchUpdate(j *jobEntry) {
	w := &j.watchers
	if len(w.streams) == 0 || w.isUpdateScheduled {
		return
	}
	w.isUpdateScheduled = true
	time.AfterFunc(w.nextUpdateAllowedAt.Sub(l.now), func() {
		l.enqueueUncancellable(func() {
			w.isUpdateScheduled = false
			l.publishWatchUpdate(j)
		})
	})
}

// publishWatchUpdate sends a job's current view to its watchers, as soon as the facts behind the view are durable. A
// watcher that arrives in the meantime doesn't get this update, because its first view is newer.
func (l *leader) publishWatchUpdate(j *jobEntry) {
	if len(j.watchers.streams) == 0 {
		return
	}
	j.watchers.nextUpdateAllowedAt = l.now.Add(minWatchUpdateInterval)
	update := l.buildWatchUpdate(j.id)
	streams := slices.Collect(maps.Keys(j.watchers.streams))

	l.dispatcher.WhenFactsDurable(func() {
		for _, stream := range streams {
			next := update
			select {
			case unsent := <-stream:
				if unsent.isFinal { // keep the final update, even if the job is then removed or retried
					next = unsent
				}
			default:
			}
			stream <- next // never blocks: the channel is now empty, and only the event loop sends on it
		}
	})
}

package coordinator

import (
	"context"
	"errors"
	"path"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// pollEvery is how often the store is checked for new log pages while a job is running.
const pollEvery = time.Second

// flushWithin limits how long after a job's end a reader waits for the last log pages, so that a frozen or
// disconnected worker can't block the job's client.
const flushWithin = time.Second

// maxLogPage is the size of the largest log page, in bytes.
const maxLogPage = 1 << 20

// ReadLogs streams the standard error of a job's programs.
func (s *jobService) ReadLogs(r *pb.ReadLogsRequest, stream grpc.ServerStreamingServer[pb.ReadLogsResponse]) error {
	ctx := allowingStale(stream.Context(), r.GetAllowStale())
	l, id, err := s.c.jobOf(ctx, r.GetId(), toRead)
	if err != nil {
		return err
	}
	return l.subscribe(ctx, id, l.readers, func(ctx context.Context, w *subscriber) error {
		return l.readLogs(ctx, id, w, r.GetFollow(), forDisplay(ctx, l, id, stream.Send))
	})
}

// readLogs sends the log pages that workers have stored. It remembers the name of every page that it has sent.
// Remembering only the last name would not work, because workers' clocks differ and a new page may sort before an
// old page.
func (l *leader) readLogs(ctx context.Context, id model.JobID, w *subscriber, follow bool, pass func(*pb.ReadLogsResponse) error) error {
	over, err := askJob(ctx, l, id, func(sj *state.Job) (bool, error) { return sj.Phase.HasEnded(), nil })
	passed := make(map[string]bool)
	for follow && !over && err == nil {
		if err = l.passLogs(ctx, id, passed, pass); err != nil {
			break
		}
		select {
		case <-time.After(pollEvery):
		case <-w.ended:
			over = true
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	if follow && err == nil {
		err = l.awaitLogFlush(ctx, id)
	}
	if err == nil {
		err = l.passLogs(ctx, id, passed, pass)
	}
	// Check that the job still exists. If it was removed, pages may have been skipped without an error.
	return l.orChanged(ctx, err, func() error {
		_, err := l.find(id)
		return err
	})
}

// logFlush tracks the workers that may still write log pages of an ended job.
//
// Workers buffer their logs, and programs may print while they exit, so the log is incomplete when the job ends. Each
// worker that is notified of the end closes the job's steps, writes its last page if it has one, and then confirms
// with SessionRequest.flushed_logs. This state is not durable, which means that a new leader waits for no worker.
type logFlush struct {
	pending map[model.WorkerID]bool
	done    chan struct{} // closed when pending becomes empty
	began   time.Time
}

// expectLogFlush starts to track the connected workers of a job that has just ended.
func (l *leader) expectLogFlush(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	pending := map[model.WorkerID]bool{}
	for _, s := range j.sessions {
		if l.sessions[s.worker] == s {
			pending[s.worker] = true
		}
	}
	if len(pending) > 0 {
		j.logFlush = &logFlush{pending: pending, done: make(chan struct{}), began: time.Now()}
	}
}

// logFlushed records that a worker has written all its log pages of a job.
func (l *leader) logFlushed(worker model.WorkerID, id model.JobID) {
	j := l.jobs[id]
	if j == nil || j.logFlush == nil {
		return
	}
	delete(j.logFlush.pending, worker)
	if len(j.logFlush.pending) == 0 {
		close(j.logFlush.done)
		j.logFlush = nil
	}
}

// awaitLogFlush waits until the log of an ended job is complete, or flushWithin has passed since the job's end.
func (l *leader) awaitLogFlush(ctx context.Context, id model.JobID) error {
	// The caller has already seen the job's end, so this question needn't wait for the coordinator's log.
	flush, err := askAgain(allowingStale(ctx, true), l, func() (*logFlush, error) {
		j, err := l.find(id)
		if err != nil {
			return nil, err
		}
		return j.logFlush, nil
	})
	if err != nil || flush == nil {
		return err
	}
	select {
	case <-flush.done:
	case <-time.After(flushWithin - time.Since(flush.began)):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}

// passLogs sends the pages that were not sent yet.
func (l *leader) passLogs(ctx context.Context, id model.JobID, passed map[string]bool, pass func(*pb.ReadLogsResponse) error) error {
	for object, err := range l.c.config.Store.List(ctx, output.LogPrefix(uint64(id)), "") {
		if err != nil {
			return unread(err)
		}
		if passed[object.Name] {
			continue
		}
		passed[object.Name] = true
		page, err := l.logPage(ctx, object.Name)
		if err != nil {
			return err
		}
		if err := pass(&pb.ReadLogsResponse{Page: page, Name: path.Base(object.Name)}); err != nil {
			return err
		}
	}
	return nil
}

func (l *leader) logPage(ctx context.Context, name string) (*pb.LogPage, error) {
	b, err := output.ReadSingle(ctx, l.c.config.Store, name, maxLogPage)
	if errors.Is(err, store.ErrMissing) {
		// Treat a missing page as empty. The job was removed, and readLogs reports the removal.
		return &pb.LogPage{}, nil
	}
	if err != nil {
		return nil, unread(err)
	}
	page := &pb.LogPage{}
	if err := proto.Unmarshal(b, page); err != nil {
		return nil, damaged(&workpb.Output{Object: name}, err)
	}
	return page, nil
}

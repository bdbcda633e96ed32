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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// Workers write the standard error of a job's programs to the store, in objects called log pages. ReadLogs lists these
// pages and sends them to the client. To follow a running job, it polls the store until the job ends, and then waits
// briefly for the workers' last pages (see workerLogFlush).

// logPagePollInterval is how often the store is checked for new log pages while a job is running.
const logPagePollInterval = time.Second

// logFlushTimeout limits how long after a job's end a reader waits for the last log pages, so that a frozen or
// disconnected worker can't block the job's client.
const logFlushTimeout = time.Second

// maxLogPageBytes is the size of the largest log page, in bytes.
const maxLogPageBytes = 1 << 20

// ReadLogs streams the standard error of a job's programs.
func (s *jobService) ReadLogs(r *pb.ReadLogsRequest, stream grpc.ServerStreamingServer[pb.ReadLogsResponse]) error {
	ctx := withStaleReadsAllowed(stream.Context(), r.GetAllowStale())
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionView)
	if err != nil {
		return err
	}

	return l.serveJobRead(ctx, id, stream, func(ctx context.Context, reader *jobReader) error {
		err := l.streamJobLogs(ctx, id, reader, r.GetFollow())
		// Check that the job still exists. If it was removed, pages may have been skipped without an error.
		return l.explainReadError(ctx, err, func() error {
			_, err := l.lookUpJobEntry(id)
			return err
		})
	})
}

// streamJobLogs sends the log pages that workers have stored. It remembers the name of every page that it has sent.
// Remembering only the last name would not work, because workers' clocks differ and a new page may sort before an
// old page.
func (l *leader) streamJobLogs(ctx context.Context, id model.JobID, reader *jobReader, follow bool) error {
	hasEnded, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (bool, error) { return job.Phase.HasEnded(), nil })
	if err != nil {
		return err
	}

	sentPages := make(map[string]bool)
	send := l.maskSecretsForWebReads(ctx, id, reader.send)
	sendNewPages := func() error { return l.sendNewLogPages(ctx, id, sentPages, send) }
	if follow {
		for !hasEnded {
			if err := reader.takeTurn(ctx, sendNewPages); err != nil {
				return err
			}
			select {
			case <-time.After(logPagePollInterval):
			case <-reader.jobEnded:
				hasEnded = true
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		if err := l.awaitWorkerLogFlush(ctx, id); err != nil {
			return err
		}
	}
	return reader.takeTurn(ctx, sendNewPages)
}

// sendNewLogPages sends the pages that are not in sentPages, and adds their names to it.
func (l *leader) sendNewLogPages(ctx context.Context, id model.JobID, sentPages map[string]bool, send func(proto.Message) error) error {
	for object, err := range l.c.config.Store.List(ctx, jobdata.ProgramLogPrefix(uint64(id)), "") {
		if err != nil {
			return storeReadError(err)
		}
		if sentPages[object.Name] {
			continue
		}
		sentPages[object.Name] = true

		page, err := l.readLogPage(ctx, object.Name)
		if err != nil {
			return err
		}
		if err := send(&pb.ReadLogsResponse{Page: page, Name: path.Base(object.Name)}); err != nil {
			return err
		}
	}
	return nil
}

func (l *leader) readLogPage(ctx context.Context, name string) (*pb.LogPage, error) {
	encoded, err := jobdata.ReadSingleFrame(ctx, l.c.config.Store, name, maxLogPageBytes)
	if errors.Is(err, store.ErrMissing) {
		// Treat a missing page as empty. The job was removed, and ReadLogs reports the removal.
		return &pb.LogPage{}, nil
	}
	if err != nil {
		return nil, storeReadError(err)
	}

	page := &pb.LogPage{}
	if err := proto.Unmarshal(encoded, page); err != nil {
		return nil, damagedOutputError(&workpb.Output{Object: name}, err)
	}
	return page, nil
}

// workerLogFlush tracks the workers that may still write log pages of an ended job.
//
// Workers buffer their logs, and programs may print while they exit, so the log is incomplete when the job ends. Each
// worker that is notified of the end closes the job's steps, writes its last page if it has one, and then confirms
// with SessionRequest.log_flushed_jobs. This state is not durable, which means that a new leader waits for no worker.
type workerLogFlush struct {
	pendingWorkers map[model.WorkerID]bool
	done           chan struct{} // closed when pendingWorkers becomes empty
	startedAt      time.Time
}

// expectWorkerLogFlush starts to track the connected workers of a job that has just ended.
func (l *leader) expectWorkerLogFlush(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}

	pending := map[model.WorkerID]bool{}
	for _, s := range j.sessionsHoldingJobData {
		if l.sessions[s.worker] == s {
			pending[s.worker] = true
		}
	}
	if len(pending) > 0 {
		j.pendingWorkerLogFlush = &workerLogFlush{pendingWorkers: pending, done: make(chan struct{}), startedAt: time.Now()}
	}
}

// recordWorkerLogFlushed records that a worker has written all its log pages of a job.
func (l *leader) recordWorkerLogFlushed(worker model.WorkerID, id model.JobID) {
	j := l.jobs[id]
	if j == nil || j.pendingWorkerLogFlush == nil {
		return
	}
	delete(j.pendingWorkerLogFlush.pendingWorkers, worker)
	if len(j.pendingWorkerLogFlush.pendingWorkers) == 0 {
		close(j.pendingWorkerLogFlush.done)
		j.pendingWorkerLogFlush = nil
	}
}

// awaitWorkerLogFlush waits until the log of an ended job is complete, or logFlushTimeout has passed since the job's
// end.
func (l *leader) awaitWorkerLogFlush(ctx context.Context, id model.JobID) error {
	// The caller has already seen the job's end, so this call needn't wait for the coordinator's log.
	flush, err := runOnEventLoopUnthrottled(withStaleReadsAllowed(ctx, true), l, func() (*workerLogFlush, error) {
		j, err := l.lookUpJobEntry(id)
		if err != nil {
			return nil, err
		}
		return j.pendingWorkerLogFlush, nil
	})
	if err != nil || flush == nil {
		return err
	}

	select {
	case <-flush.done:
	case <-time.After(logFlushTimeout - time.Since(flush.startedAt)):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}

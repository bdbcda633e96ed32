package coordinator

import (
	"context"
	"errors"
	"path"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// pollEvery is how often the store is checked for new log pages.
const pollEvery = time.Second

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
func (l *leader) readLogs(ctx context.Context, id plan.JobID, w *subscriber, follow bool, pass func(*pb.ReadLogsResponse) error) error {
	type end struct {
		over bool
		ago  time.Duration
	}
	ended, err := askJob(ctx, l, id, func(sj *state.Job) (end, error) { return end{sj.Phase.Over(), l.now.Sub(sj.Ended)}, nil })
	// If the job has only just ended, give the workers time to write their last pages.
	if follow && ended.over {
		<-time.After(pollEvery - ended.ago)
	}
	passed := make(map[string]bool)
	for last := ended.over || !follow; err == nil; {
		if err = l.passLogs(ctx, id, passed, pass); err != nil || last {
			break
		}
		look := time.NewTimer(pollEvery)
		select {
		case <-look.C:
		// The job has ended, but the workers need time to write their last pages.
		case <-w.ended:
			<-look.C
			last = true
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
	}
	// Check that the job still exists. If it was removed, pages may have been skipped without an error.
	return l.orChanged(ctx, err, func() error {
		_, err := l.find(id)
		return err
	})
}

// passLogs sends the pages that were not sent yet.
func (l *leader) passLogs(ctx context.Context, id plan.JobID, passed map[string]bool, pass func(*pb.ReadLogsResponse) error) error {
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

package journal

import (
	"context"
	"errors"
	"io"
	"net"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
)

// Connect returns a client for the journal's job. The caller must call disconnect when it is done. If the job is
// running, the client talks to the job's process. Otherwise Connect starts a coordinator without workers, which
// answers from the journal.
func (r *Journal) Connect(ctx context.Context) (client *api.Client, disconnect func(), err error) {
	if conn, _ := r.dial(ctx); conn != nil {
		live := &liveConn{process: conn, journal: r}
		return api.NewClient(live), live.close, nil
	}
	v, stop, err := r.view(ctx)
	return api.NewClient(v), stop, err
}

// view starts a coordinator that reads the journal.
func (r *Journal) view(ctx context.Context) (_ *viewer, stop func(), _ error) {
	stored, err := r.Stored(ctx)
	if err != nil {
		return nil, nil, err
	}
	cluster, err := embedded.Start(embedded.Config{JobID: r.id(), Store: readOnly{r.Objects()}, Shows: stored})
	if err != nil {
		return nil, nil, err
	}
	return &viewer{cluster.Client.Conn(), r, stored != nil}, func() { cluster.Close() }, nil
}

// answerWithin is how long to wait for a running job to answer. The limit is needed because the job's process may
// be suspended.
const answerWithin = 2 * time.Second

// dial connects to the coordinator of a running job, and returns the connection and the job's status. Both are nil
// if it can't connect.
func (r *Journal) dial(ctx context.Context) (*grpc.ClientConn, *pb.Job) {
	if r.Socket == "" {
		return nil, nil
	}
	// If the socket's folder is missing or isn't ours, the job runs on another machine.
	if _, err := private.Stat(filepath.Dir(r.Socket)); err != nil {
		return nil, nil
	}
	socket := r.Socket
	conn, err := embedded.Dial(func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "unix", socket) })
	if err != nil {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	got, err := pb.NewJobServiceClient(conn).GetJob(ctx, &pb.GetJobRequest{Id: r.id(), AllowStale: true})
	if err != nil {
		conn.Close()
		return nil, nil
	}
	return conn, got.GetJob()
}

// readOnly is a store that refuses writes and ignores deletions, so that a coordinator's housekeeping can't change
// a journal.
type readOnly struct{ store.Store }

func (readOnly) Create(context.Context, string, io.Reader) error { return errors.ErrUnsupported }
func (readOnly) Delete(context.Context, string) error            { return nil }

// viewer is a connection to a coordinator that reads a journal. It adds the information that is missing from the
// log, and refuses changes that wouldn't be saved.
type viewer struct {
	grpc.ClientConnInterface
	journal *Journal
	hasLog  bool
}

// Invoke implements grpc.ClientConnInterface.
func (v *viewer) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	id := v.journal.id()
	switch request.(type) {
	case *pb.DropDeadLettersRequest:
		return v.journal.whileLocked(ctx, func() error { return v.journal.dropLetters(ctx) })
	case *pb.SubmitJobRequest, *pb.CancelJobRequest, *pb.PauseJobRequest, *pb.ResumeJobRequest, *pb.RetryJobRequest, *pb.RemoveJobRequest:
		return rpc.Errorf(api.Conflict, "job %s doesn't run on this machine now: only millrace retry and millrace rm change it", id)
	}
	err := v.ClientConnInterface.Invoke(ctx, method, request, reply, options...)
	switch reply := reply.(type) {
	case *pb.GetJobResponse:
		if request.(*pb.GetJobRequest).GetId() == id {
			reply.Job = v.status(reply.Job)
			err = nil
		}
	case *pb.InspectResponse:
		for i, detail := range reply.Jobs {
			if request.(*pb.InspectRequest).Jobs[i] == id {
				reply.Jobs[i] = v.detail(ctx, detail)
			}
		}
	}
	if err != nil && !v.hasLog {
		return v.errNoLog()
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (v *viewer) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	switch r := v.journal; {
	case !v.hasLog:
		return nil, v.errNoLog()
	// Refuse to watch an unfinished job: this coordinator has no worker, so the watch would never end.
	case method == pb.JobService_WatchJob_FullMethodName && (r.runs() || r.diedInCommit(ctx)):
		return nil, rpc.Errorf(api.Conflict, "job %s doesn't run on this machine now: millrace get %[1]s shows its state", r.id())
	case method == pb.JobService_ReadResult_FullMethodName && !r.HasBatches:
		return nil, rpc.Errorf(api.Conflict, "the result of job %s went to its output, and was not kept", r.id())
	}
	return v.ClientConnInterface.NewStream(ctx, desc, method, options...)
}

func (v *viewer) errNoLog() error {
	return rpc.Errorf(api.Conflict, "only the status of job %s is recorded: millrace get %[1]s shows it", v.journal.id())
}

// status returns the job's status from the header. If the run has not written an outcome, the statistics and
// warnings come from the log.
func (v *viewer) status(logged *pb.Job) *pb.Job {
	job := proto.CloneOf(v.journal.Job)
	if logged != nil && (v.journal.killed || job.Stats == nil) {
		job.Stats = logged.Stats
		job.Notes = note.Add(job.Notes, note.Select(logged.Notes, note.Warning)...)
	}
	return job
}

// detail returns the job's last saved JobDetail, or else the detail from the log. Only the saved detail includes
// the job's history.
func (v *viewer) detail(ctx context.Context, logged *pb.JobDetail) *pb.JobDetail {
	r := v.journal
	detail := &pb.JobDetail{}
	if r.killed || r.runs() || r.store.get(ctx, r.detailName(), detail) != nil {
		detail = logged
	}
	detail.Job = v.status(logged.Job)
	detail.Changeable = false
	return detail
}

// dropLetters deletes the job's dead letters. If nothing else is missing from the job's result, the job becomes
// complete.
func (r *Journal) dropLetters(ctx context.Context) error {
	cluster, err := embedded.Start(embedded.Config{JobID: r.id(), Store: r.Objects(), Logged: true})
	if err != nil {
		return err
	}
	var job *pb.Job
	if err = cluster.Client.DropDeadLetters(cluster.Alive(), r.id()); err == nil {
		job, err = cluster.Client.Get(cluster.Alive(), r.id())
	}
	if err = errors.Join(err, cluster.Close()); err == nil {
		err = r.stopAwaiting(ctx)
	}
	if err != nil {
		return err
	}
	r.Job.DeadLettersDropped = job.GetDeadLettersDropped()
	if r.Job.Retriable && r.Committed != nil && !job.GetRetriable() {
		r.Complete = true
		return r.giveUp(ctx, "")
	}
	return errors.Join(cluster.Stored().Save(ctx, r.Objects()), r.write(ctx))
}

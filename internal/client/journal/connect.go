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
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
)

// Connect returns a client for the journal's job. The caller must call disconnect when it is done. If the job is
// running, the client talks to the job's process. Otherwise Connect starts a viewer: a read-only coordinator without
// workers, which serves requests from the journal.
func (j *Journal) Connect(ctx context.Context) (client *api.Client, disconnect func(), err error) {
	if conn, _ := j.dialRunningJob(ctx); conn != nil {
		live := &runningJobConn{processConn: conn, journal: j}
		return api.NewClient(live), live.close, nil
	}
	v, stop, err := j.startViewer(ctx)
	return api.NewClient(v), stop, err
}

// startViewer starts a read-only coordinator over the journal, and returns a connection to it.
func (j *Journal) startViewer(ctx context.Context) (_ *viewerConn, stop func(), _ error) {
	stored, err := j.ReadStoredJob(ctx)
	if err != nil {
		return nil, nil, err
	}
	cluster, err := embedded.Start(embedded.Config{JobID: j.jobID(), Store: readOnlyStore{j.CoordinatorStore()}, PreloadedJob: stored})
	if err != nil {
		return nil, nil, err
	}
	return &viewerConn{ClientConnInterface: cluster.Client.Conn(), journal: j, hasLog: stored != nil}, func() { cluster.Close() }, nil
}

// liveStatusTimeout is how long to wait for a running job to answer. The limit is needed because the job's process may
// be suspended.
const liveStatusTimeout = 2 * time.Second

// dialRunningJob connects to the coordinator of a running job, and returns the connection and the job's status. Both
// are nil if it can't connect.
func (j *Journal) dialRunningJob(ctx context.Context) (*grpc.ClientConn, *pb.Job) {
	if j.Socket == "" {
		return nil, nil
	}
	// If the socket's folder is missing or isn't ours, the job runs on another machine.
	if _, err := fileperm.StatOwned(filepath.Dir(j.Socket)); err != nil {
		return nil, nil
	}

	socket := j.Socket
	conn, err := embedded.Dial(func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "unix", socket) })
	if err != nil {
		return nil, nil
	}

	ctx, cancel := context.WithTimeout(ctx, liveStatusTimeout)
	defer cancel()
	got, err := pb.NewJobServiceClient(conn).GetJob(ctx, &pb.GetJobRequest{Id: j.jobID(), AllowStale: true})
	if err != nil {
		conn.Close()
		return nil, nil
	}
	return conn, got.GetJob()
}

// readOnlyStore is a store that refuses writes and ignores deletions, so that a coordinator's housekeeping can't change
// a journal.
type readOnlyStore struct{ store.Store }

func (readOnlyStore) Create(context.Context, string, io.Reader) error { return errors.ErrUnsupported }
func (readOnlyStore) Delete(context.Context, string) error            { return nil }

// viewerConn is a connection to a coordinator that reads a journal. It adds the information that is missing from the
// log, and refuses changes that wouldn't be saved.
type viewerConn struct {
	grpc.ClientConnInterface
	journal *Journal
	hasLog  bool // false if only the header was saved
}

// Invoke implements grpc.ClientConnInterface.
func (v *viewerConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	id := v.journal.jobID()
	switch request.(type) {
	case *pb.DropDeadLettersRequest:
		return v.journal.whileLocked(ctx, func() error { return v.journal.dropDeadLetters(ctx) })
	case *pb.SubmitJobRequest, *pb.CancelJobRequest, *pb.PauseJobRequest, *pb.ResumeJobRequest, *pb.UpdateJobRequest,
		*pb.RetryJobRequest, *pb.RemoveJobRequest:
		return rpc.Errorf(api.Conflict, "job %s doesn't run on this machine now: use millrace retry to continue it, or millrace rm to remove it", id)
	}

	err := v.ClientConnInterface.Invoke(ctx, method, request, reply, options...)
	// The header describes the job even if it has no log, so GetJob succeeds in either case.
	switch reply := reply.(type) {
	case *pb.GetJobResponse:
		if request.(*pb.GetJobRequest).GetId() == id {
			reply.Job = v.mergeStatus(reply.Job)
			err = nil
		}
	case *pb.InspectResponse:
		for i, detail := range reply.Jobs {
			if request.(*pb.InspectRequest).Jobs[i] == id {
				reply.Jobs[i] = v.loadDetail(ctx, detail)
			}
		}
	}

	if err != nil && !v.hasLog {
		return v.noLogError()
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (v *viewerConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	switch j := v.journal; {
	case !v.hasLog:
		return nil, v.noLogError()
	// Refuse to watch an unfinished job: this coordinator has no worker, so the watch would never end.
	case method == pb.JobService_WatchJob_FullMethodName && (j.isRunning() || j.diedInCommit(ctx)):
		return nil, rpc.Errorf(api.Conflict, "job %s doesn't run on this machine now: millrace get %[1]s shows its state", j.jobID())
	case method == pb.JobService_ReadResult_FullMethodName && !j.HasBatches:
		return nil, rpc.Errorf(api.Conflict, "the result of job %s went to its output, and was not kept", j.jobID())
	}
	return v.ClientConnInterface.NewStream(ctx, desc, method, options...)
}

func (v *viewerConn) noLogError() error {
	return rpc.Errorf(api.Conflict, "only the status of job %s is recorded: millrace get %[1]s shows it", v.journal.jobID())
}

// mergeStatus returns the job's status from the header. If the run has not written an outcome, the statistics and
// warnings come from the log.
func (v *viewerConn) mergeStatus(logged *pb.Job) *pb.Job {
	job := proto.CloneOf(v.journal.Job)
	if logged != nil && (v.journal.wasKilled || job.Stats == nil) {
		job.Stats = logged.Stats
		job.Notes = note.AppendUnique(job.Notes, note.FilterBySeverity(logged.Notes, note.Warning)...)
	}
	return job
}

// loadDetail returns the job's last saved JobDetail, or else the detail from the log. Only the saved detail includes
// the job's history.
func (v *viewerConn) loadDetail(ctx context.Context, logged *pb.JobDetail) *pb.JobDetail {
	j := v.journal
	detail := &pb.JobDetail{}
	if j.wasKilled || j.isRunning() || j.store.readMessage(ctx, j.detailObjectName(), detail) != nil {
		detail = logged
	}

	detail.Job = v.mergeStatus(logged.Job)
	detail.Changeable = false
	return detail
}

// dropDeadLetters deletes the job's dead letters. If nothing else is missing from the job's result, the job becomes
// complete.
func (j *Journal) dropDeadLetters(ctx context.Context) error {
	cluster, err := embedded.Start(embedded.Config{JobID: j.jobID(), Store: j.CoordinatorStore(), HasDurableLog: true})
	if err != nil {
		return err
	}

	var job *pb.Job
	dropErr := cluster.Client.DropDeadLetters(cluster.Context(), j.jobID())
	if dropErr == nil {
		job, dropErr = cluster.Client.Get(cluster.Context(), j.jobID())
	}
	if err := errors.Join(dropErr, cluster.Close()); err != nil {
		return err
	}
	if err := j.releaseFromBookmark(ctx); err != nil {
		return err
	}

	j.Job.DeadLettersDropped = job.GetDeadLettersDropped()
	lackedOnlyDeadLetters := j.Job.Retriable && j.Committed != nil && !job.GetRetriable()
	if lackedOnlyDeadLetters {
		j.Complete = true
		return j.markNotRetriable(ctx, "")
	}
	return errors.Join(cluster.StoredJob().Save(ctx, j.CoordinatorStore()), j.writeHeader(ctx))
}

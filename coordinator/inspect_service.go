package coordinator

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// Size limits for an answer of Inspect.
const (
	maxRows         = 100    // the most jobs or workers in a list
	maxRunningShown = 20     // the most running batches shown for a job
	rowBytes        = 700    // the most bytes for one job or worker in a list
	partBytes       = 20_000 // the most bytes for a job's status, its spec, or its batches and waits
)

// inspectService implements Inspect, the call that web pages and monitors use.
type inspectService struct {
	pb.UnimplementedInspectServiceServer
	c *Coordinator
}

// inspection is the state of one Inspect call. The owner goroutine collects the data. Masking secrets and
// shortening texts take longer and may read the store, so they run afterwards in the call's own goroutine.
type inspection struct {
	*leader
	call      context.Context
	workers   []*pb.Worker
	finishing []func()

	certificateEnd time.Time // zero without TLS
}

func (in *inspection) afterwards(f func()) { in.finishing = append(in.finishing, f) }

// Inspect answers from the leader's memory.
func (s *inspectService) Inspect(ctx context.Context, r *pb.InspectRequest) (*pb.InspectResponse, error) {
	if n := max(len(r.GetJobs()), len(r.GetJobLists()), len(r.GetWorkerLists()), len(r.GetWorkers())); n > protocol.MaxQuestions {
		return nil, rpc.Errorf(api.Invalid, "the request has %d questions of one kind; at most %d are allowed", n, protocol.MaxQuestions)
	}
	l, err := s.c.leading(ctx)
	if err != nil {
		return nil, err
	}
	for _, filter := range r.GetJobLists() {
		if _, err := l.parseJobsToken(filter.GetPageToken()); err != nil {
			return nil, err
		}
	}
	in := &inspection{leader: l, call: ctx}
	// Call CertificateExpires here and not in the owner goroutine, because it may read a file.
	if expires := s.c.config.CertificateExpires; expires != nil {
		in.certificateEnd = expires()
	}
	answer, err := ask(allowingStale(ctx, true), l, func() (*pb.InspectResponse, error) { return in.collect(r), nil })
	if err != nil {
		return nil, err
	}
	for _, finish := range in.finishing {
		finish()
	}
	for _, filter := range r.GetWorkerLists() {
		answer.WorkerLists = append(answer.WorkerLists, workerList(in.workers, filter))
	}
	return answer, nil
}

func (in *inspection) collect(r *pb.InspectRequest) *pb.InspectResponse {
	workers := in.ledger.WorkerViewsIncludingDead(in.now)
	for _, v := range workers {
		if len(r.GetWorkerLists()) > 0 || needsAttention(v.State) {
			in.workers = append(in.workers, in.worker(v))
		}
	}
	answer := &pb.InspectResponse{Overview: in.overview()}
	for _, name := range r.GetJobs() {
		answer.Jobs = append(answer.Jobs, in.detail(name))
	}
	for _, filter := range r.GetJobLists() {
		answer.JobLists = append(answer.JobLists, in.jobList(filter))
	}
	for _, name := range r.GetWorkers() {
		answer.Workers = append(answer.Workers, in.workerDetail(name, workers))
	}
	return answer
}

// detail returns the details of a job. The result is empty if the job is unknown, or if the caller may not read
// the job.
func (in *inspection) detail(name string) *pb.JobDetail {
	shown := &pb.JobDetail{}
	id, err := in.names.number(name)
	v, known := in.ledger.JobView(id, in.now)
	if err != nil || !known || !in.allows(in.call, v.Job, toRead) {
		return shown
	}
	shown.Changeable = in.allows(in.call, v.Job, toChange)
	view, _ := in.advisedView(id) // can't fail: the job exists
	work := in.ledger.JobDetail(id, in.now)
	leases := in.ledger.JobLeaseViews(id, maxRunningShown, in.now)
	batches := &pb.JobDetail{Running: wire.RunningBatchesToProto(v.Plan, leases), Waiting: wire.FormatWaitReasons(in.ledger.WaitReasons(id))}
	ref := specRefOf(v.Job)
	files := wire.FileListWithoutLayout(v.Plan)
	in.afterwards(func() {
		spec, err := in.readSpec(in.call, ref)
		if err != nil {
			shown.Job = withoutTexts(view())
			return
		}
		if files != nil {
			in.c.nameRunning(in.call, batches.Running, files, leases)
		}
		secrets := ref.secrets(spec)
		job := view()
		if job.Failure != nil {
			job.Failure.Call = nil // omitted, because only Python can decode it
		}
		shown.Job, _ = mask.Excerpt(secrets, job, partBytes)
		shown.Spec, shown.SpecShortened = mask.Excerpt(secrets, spec, partBytes)
		// The timeline bypasses the masking of secrets, because it is large and contains no user text.
		shown.Timeline = work.Timeline
		work.Timeline = nil
		batches, _ = mask.Excerpt(secrets, batches, partBytes)
		proto.Merge(shown, batches)
		proto.Merge(shown, mask.Message(secrets, work))
	})
	return shown
}

// withoutTexts returns only those fields of a job that can't contain secrets. It is the fallback when the secrets
// to mask can't be read.
func withoutTexts(j *pb.Job) *pb.Job {
	safe := publicView(j)
	safe.Title = j.Title
	safe.Paused = j.Paused
	safe.Uploading = j.Uploading
	return safe
}

func (in *inspection) jobList(filter *pb.ListJobsRequest) *pb.ListJobsResponse {
	jobs, list, _ := in.findJobs(in.call, filter, maxRows) // Inspect has checked the page token
	list.Jobs = make([]*pb.Job, len(jobs))
	for i, j := range jobs {
		view := in.listed(in.call, j)
		ref := specRefOf(j)
		in.afterwards(func() { list.Jobs[i] = in.row(view, ref) })
	}
	return list
}

// row returns a shortened view of a job, for display in a list.
func (in *inspection) row(j *pb.Job, ref specRef) *pb.Job {
	secrets, err := in.secretsOf(in.call, ref)
	if err != nil {
		return withoutTexts(j)
	}
	j.Notes = nil
	if j.Failure != nil {
		j.Failure = &pb.Failure{Message: j.Failure.Message}
	}
	if s := j.Stats; s != nil {
		s.Slow = nil
		s.Skipped = s.Skipped[:min(len(s.Skipped), 1)]
	}
	j, _ = mask.Excerpt(secrets, j, rowBytes)
	return j
}

// workerList returns a page of the workers that match. Ready workers follow the other living ones. The dead
// come last, the latest first.
func workerList(all []*pb.Worker, filter *pb.WorkerFilter) *pb.WorkerList {
	var ready, dead, others []*pb.Worker
	for _, w := range wire.MatchingWorkers(all, filter) {
		switch w.State {
		case pb.WorkerState_WORKER_STATE_READY:
			ready = append(ready, w)
		case pb.WorkerState_WORKER_STATE_DEAD:
			dead = append(dead, w)
		default:
			others = append(others, w)
		}
	}
	slices.SortStableFunc(dead, func(a, b *pb.Worker) int { return b.Died.AsTime().Compare(a.Died.AsTime()) })
	list := &pb.WorkerList{Matching: uint32(len(others) + len(ready) + len(dead))}
	rest := slices.Concat(others, ready, dead)[min(filter.GetSkip(), list.Matching):]
	for _, w := range rest[:min(len(rest), maxRows)] {
		w.Processors = nil
		w.DataRoots = nil
		row, _ := mask.Excerpt(nil, w, rowBytes)
		list.Workers = append(list.Workers, row)
	}
	return list
}

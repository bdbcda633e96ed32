package coordinator

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// Inspect answers several questions about jobs and workers at once, so that a web page gets a consistent picture from
// one call. It works in two phases. On the event loop, the build methods copy what they need from the ledger, and
// return messages that are still incomplete. Each method registers the rest of its work with runAfterEventLoop, and
// Inspect then runs these tasks in its own goroutine to mask secrets, truncate texts and fill in the messages.

// Size limits for a response of Inspect.
const (
	maxInspectRows             = 100    // jobs or workers in a list
	maxInspectBatches          = 20     // running batches shown for a job
	maxInspectRowBytes         = 700    // bytes for one job or worker in a list
	maxInspectRowFunctionBytes = 120    // bytes for the names of a worker's functions in a list
	maxInspectSectionBytes     = 20_000 // bytes for a job's status, its spec, or its batches and waits
)

// inspectService implements Inspect, the call that web pages and monitors use.
type inspectService struct {
	pb.UnimplementedInspectServiceServer
	c *Coordinator
}

// inspectCall is the state of one Inspect call.
type inspectCall struct {
	*leader
	callCtx             context.Context
	workers             []*pb.Worker
	tasksAfterEventLoop []func()

	certificateExpiresAt time.Time // zero without TLS
}

// runAfterEventLoop postpones work that is slow or reads the store, so that it doesn't block the event loop.
func (in *inspectCall) runAfterEventLoop(f func()) {
	in.tasksAfterEventLoop = append(in.tasksAfterEventLoop, f)
}

// Inspect answers from the leader's memory, without waiting for the log.
func (s *inspectService) Inspect(ctx context.Context, r *pb.InspectRequest) (*pb.InspectResponse, error) {
	questions := max(len(r.GetJobs()), len(r.GetJobLists()), len(r.GetWorkerLists()), len(r.GetWorkers()))
	if questions > protocol.MaxInspectListEntries {
		return nil, rpc.Errorf(api.Invalid, "the request has %d entries in one of its lists; at most %d are allowed", questions, protocol.MaxInspectListEntries)
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}
	for _, filter := range r.GetJobLists() {
		if _, err := l.parseJobsPageToken(filter.GetPageToken()); err != nil {
			return nil, err
		}
	}

	in := &inspectCall{leader: l, callCtx: ctx}
	// Call CertificateExpiry here and not on the event loop, because it may read a file.
	if expires := s.c.config.CertificateExpiry; expires != nil {
		in.certificateExpiresAt = expires()
	}
	response, err := runOnEventLoop(withStaleReadsAllowed(ctx, true), l, func() (*pb.InspectResponse, error) {
		return in.buildResponse(r), nil
	})
	if err != nil {
		return nil, err
	}

	for _, finish := range in.tasksAfterEventLoop {
		finish()
	}
	for _, filter := range r.GetWorkerLists() {
		response.WorkerLists = append(response.WorkerLists, buildWorkerList(in.workers, filter))
	}
	return response, nil
}

func (in *inspectCall) buildResponse(r *pb.InspectRequest) *pb.InspectResponse {
	workers := in.ledger.WorkerViewsIncludingDead(in.now)
	for _, v := range workers {
		if len(r.GetWorkerLists()) > 0 || v.State != pb.WorkerState_WORKER_STATE_READY {
			in.workers = append(in.workers, in.buildWorkerView(v))
		}
	}

	response := &pb.InspectResponse{Overview: in.buildOverview()}
	for _, name := range r.GetJobs() {
		response.Jobs = append(response.Jobs, in.buildJobDetail(name))
	}
	for _, filter := range r.GetJobLists() {
		response.JobLists = append(response.JobLists, in.buildJobList(filter))
	}
	for _, name := range r.GetWorkers() {
		response.Workers = append(response.Workers, in.buildWorkerDetail(name, workers))
	}
	return response
}

// buildJobDetail returns the details of a job. The result is empty if the job is unknown, or if the caller may not read
// the job.
func (in *inspectCall) buildJobDetail(name string) *pb.JobDetail {
	detail := &pb.JobDetail{}
	id, err := in.idCodec.parse(name)
	ledgerView, known := in.ledger.JobView(id, in.now)
	if err != nil || !known || !in.isCallerAllowed(in.callCtx, ledgerView.Job, actionView) {
		return detail
	}

	detail.Changeable = in.isCallerAllowed(in.callCtx, ledgerView.Job, actionModify)
	finishView, _ := in.prepareJobViewWithAdvice(id) // can't fail: the job exists
	ledgerDetail := in.ledger.JobDetail(id, in.now)
	leases := in.ledger.JobLeaseViews(id, maxInspectBatches, in.now)
	batches := &pb.JobDetail{
		Running: wire.RunningBatchesToProto(ledgerView.Plan, leases),
		Waiting: wire.FormatWaitReasons(in.ledger.WaitReasons(id)),
	}
	ref := newJobSpecRef(ledgerView.Job)
	fileList := wire.FileListReference(ledgerView.Plan)

	in.runAfterEventLoop(func() {
		spec, err := in.readSpec(in.callCtx, ref)
		if err != nil {
			detail.Job = secretFreeJobView(finishView())
			return
		}
		if fileList != nil {
			in.c.addFileNamesToBatches(in.callCtx, batches.Running, fileList, leases)
		}

		secrets := ref.extractSecrets(spec)
		job := finishView()
		if job.Failure != nil {
			job.Failure.Call = nil // omitted, because only Python can decode it
		}
		detail.Job, _ = redact.MessageExcerpt(secrets, job, maxInspectSectionBytes)
		detail.Spec, detail.SpecShortened = redact.MessageExcerpt(secrets, spec, maxInspectSectionBytes)

		// The timeline bypasses the masking of secrets, because it is large and contains no user text.
		detail.Timeline = ledgerDetail.Timeline
		ledgerDetail.Timeline = nil
		batches, _ = redact.MessageExcerpt(secrets, batches, maxInspectSectionBytes)
		proto.Merge(detail, batches)
		proto.Merge(detail, redact.Message(secrets, ledgerDetail))
	})
	return detail
}

// secretFreeJobView returns only those fields of a job that can't contain secrets. It is the fallback when the secrets
// to mask can't be read.
func secretFreeJobView(j *pb.Job) *pb.Job {
	safe := publicJobView(j)
	safe.Title = j.Title
	safe.Paused = j.Paused
	safe.Uploading = j.Uploading
	return safe
}

func (in *inspectCall) buildJobList(filter *pb.ListJobsRequest) *pb.ListJobsResponse {
	jobs, list, _ := in.findJobsPage(in.callCtx, filter, maxInspectRows) // Inspect has checked the page token
	list.Jobs = make([]*pb.Job, len(jobs))
	for i, j := range jobs {
		view := in.buildJobListView(in.callCtx, j)
		ref := newJobSpecRef(j)
		in.runAfterEventLoop(func() { list.Jobs[i] = in.buildJobRow(view, ref) })
	}
	return list
}

// buildJobRow returns a shortened view of a job, for display in a list.
func (in *inspectCall) buildJobRow(job *pb.Job, ref jobSpecRef) *pb.Job {
	secrets, err := in.loadSecrets(in.callCtx, ref)
	if err != nil {
		return secretFreeJobView(job)
	}

	job.Notes = nil
	if job.Failure != nil {
		job.Failure = &pb.Failure{Message: job.Failure.Message}
	}
	if stats := job.Stats; stats != nil {
		stats.Slow = nil
		stats.Skipped = stats.Skipped[:min(len(stats.Skipped), 1)]
	}
	job, _ = redact.MessageExcerpt(secrets, job, maxInspectRowBytes)
	return job
}

// buildWorkerList returns a page of the workers that match the filter. Live workers that are not ready come first, then
// the ready workers, and finally the dead ones, starting with the most recent death.
func buildWorkerList(all []*pb.Worker, filter *pb.WorkerFilter) *pb.WorkerList {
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
	list.StateCounts = wire.CountWorkersByState(wire.MatchingWorkers(all, &pb.WorkerFilter{Search: filter.GetSearch()}))
	remaining := slices.Concat(others, ready, dead)[min(filter.GetSkip(), list.Matching):]
	for _, w := range remaining[:min(len(remaining), maxInspectRows)] {
		w.Processors = firstFunctionProcessors(w.Processors, maxInspectRowFunctionBytes)
		w.DataRoots = nil
		w.DataRootIds = nil
		row, _ := redact.MessageExcerpt(nil, w, maxInspectRowBytes)
		list.Workers = append(list.Workers, row)
	}
	return list
}

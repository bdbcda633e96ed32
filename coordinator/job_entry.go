package coordinator

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// jobEntry is the state that the leader keeps for a job outside the ledger: the job's gRPC streams, and a cache of
// decoded messages.
type jobEntry struct {
	id              model.JobID
	name            string
	jobIDs          jobIDCodec
	lastLoggedPhase state.Phase // the job's phase in the last log line about it
	// wallClockSkew is how far the wall clock was ahead of the ledger's time when this leader first saw the job.
	wallClockSkew model.Duration
	trace         jobTrace
	watchers      jobWatchers
	subscribers   map[*jobSubscriber]struct{}
	// sessionsWithData are the sessions of the workers that may hold data for this job (see session.knownJobs).
	sessionsWithData []*session
	logFlush         *jobLogFlush // nil unless the job has ended and a worker has yet to flush its log
	jobCache
}

// jobCache caches the messages that a job's leases need. It can be dropped at any time.
type jobCache struct {
	requiredFacts uint64 // the job's RequiredFacts when the other fields were decoded
	spec          *pb.JobSpec
	uploads       []*pb.Upload
	plan          *workpb.Plan
	// contextsByStage caches the result of cachedStageContext for each stage of the plan in the field above.
	contextsByStage map[int]*workpb.JobContext
	loggedWarnings  map[workerWarningKey]bool // the warnings that were logged
}

// lookUpJobEntry returns the leader's entry for a job, or an error if the ledger doesn't know the job. Looking in l.jobs is
// not enough: a forgotten job stays in that map until its removal is durable.
func (l *leader) lookUpJobEntry(id model.JobID) (*jobEntry, error) {
	if l.ledger.State().Job(id) == nil {
		return nil, l.jobNotFoundError(id)
	}
	return l.getOrCreateJobEntry(id), nil
}

func (l *leader) jobNotFoundError(id model.JobID) error {
	if id > l.ledger.State().LastJobID {
		return rpc.Errorf(api.NotFound, "there is no job %s: it was never submitted here", l.jobIDs.format(id))
	}
	return rpc.Errorf(api.NotFound, "job %s and its result are not kept any more: it expired (--keep-for), it was removed, it has made room for other jobs, or %d newer jobs have ended (--keep-jobs)",
		l.jobIDs.format(id), l.c.config.MaxEndedJobs)
}

// getOrCreateJobEntry returns the entry of a job, and creates it if necessary.
func (l *leader) getOrCreateJobEntry(id model.JobID) *jobEntry {
	j := l.jobs[id]
	if j == nil {
		j = &jobEntry{id: id, name: l.jobIDs.format(id), jobIDs: l.jobIDs, wallClockSkew: l.ledger.State().ClockSkew, subscribers: make(map[*jobSubscriber]struct{})}
		l.jobs[id] = j
	}
	return j
}

// buildJobView returns the state of a job for clients.
func (l *leader) buildJobView(id model.JobID) (*pb.Job, error) {
	v, ok := l.ledger.JobView(id, l.now)
	if !ok {
		return nil, l.jobNotFoundError(id)
	}
	view := wire.JobToProto(v, l.jobIDs.format(id))
	l.addEarlierJobToView(view, v.Job)
	if reasons := l.ledger.UnschedulableReasons(id); reasons != nil {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", "No attached worker can run it: "+placement.FormatReasons(reasons)+"."))
	}
	worksToDeadline := v.Settings.FinishBy > 0 && !v.Phase.HasEnded() && v.Stats.TimeLeft > 0
	if late := l.now.Add(v.ClockSkew + v.Stats.TimeLeft).Sub(model.Time(v.Settings.FinishBy)); worksToDeadline && late > 0 {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", fmt.Sprintf("At this speed it will finish %v late (--finish-by).", placement.RoundForDisplay(late))))
	}
	return view, nil
}

// maxPreEncodedContextBytes is a size limit in bytes. A job context up to this size is encoded once, and all workers get
// the same bytes. The limit must stay below overflow.InlineBytes, because shorten needs to read the fields of
// larger contexts.
const maxPreEncodedContextBytes = 4 << 10

// cachedStageContext returns a stage's context for sending to workers, and caches it. A small context is returned
// pre-encoded, so only its fields Job, Digest and Trace can be read.
func (j *jobEntry) cachedStageContext(stage int, sj, replaced *state.Job) *workpb.JobContext {
	// Drop the cache if the job was retried or restarted, or has begun a new round.
	if j.requiredFacts != sj.RequiredFacts {
		j.jobCache = jobCache{requiredFacts: sj.RequiredFacts}
	}
	// Drop the contexts if the job was planned or replanned.
	if j.contextsByStage == nil || j.plan != sj.Plan {
		j.plan = sj.Plan
		j.contextsByStage = map[int]*workpb.JobContext{}
	}
	if c := j.contextsByStage[stage]; c != nil {
		return c
	}
	c, body := j.buildStageContext(stage, sj, replaced)
	// Store the encoded body as unknown fields, which protobuf sends without encoding them again.
	if len(body) <= maxPreEncodedContextBytes {
		c = &workpb.JobContext{Job: c.Job, Digest: c.Digest, TraceParent: c.TraceParent}
		c.ProtoReflect().SetUnknown(body)
	}
	j.contextsByStage[stage] = c
	return c
}

// buildStageContext builds the message that all leases of a stage share. Stage 0 is planning. If this job replaces another
// job, the argument old is that job; otherwise it is nil. The result body is the message's encoding without the
// fields Digest and Trace.
func (j *jobEntry) buildStageContext(stage int, sj, replaced *state.Job) (c *workpb.JobContext, body []byte) {
	if j.spec == nil {
		j.spec = wire.DecodeSpec(sj.EncodedSpec)
	}
	j.cacheUploads(sj)
	c = &workpb.JobContext{
		Job:         uint64(j.id),
		JobId:       j.name,
		Spec:        j.spec,
		PlanOnly:    sj.PlanOnly,
		Uploads:     j.uploads,
		RetryNumber: sj.RetryNumber(),
	}
	c.RepairMode = sj.OutputRepairMode()
	c.EarlierCommits = sj.OutputCommits
	if retrySkipsCommittedFiles(sj, j.spec) {
		c.Spec = specWithSkipExisting(j.spec)
	}
	c.Overflow = sj.SpecOverflow()
	c.User = sj.Settings.User
	if first := sj.Settings.WriterJob; first != 0 {
		c.WriterId = j.jobIDs.format(model.JobID(first))
	}
	if limits := sj.Settings.PlannedLimits; limits != nil && (stage == 0 || sj.StagePlan(stage).Replans) {
		c.Spec = model.ShallowCopy(c.Spec)
		c.Spec.Limits = limits
		c.PlannedStepLimits = sj.Settings.PlannedStepLimits
	}
	if stage == 0 || model.IsScanStage(sj.StagePlan(stage)) {
		c.FileList = wire.FileListWithoutLayout(sj.Plan)
	}
	if stage == 0 {
		c.Plan = inheritedPlan(sj, replaced)
		c.NoAsyncFunctions = sj.Settings.NoAsyncFunctions
		c.Widenings = sj.TypeWideningFailure.GetWidenings()
		c.Groups = slices.DeleteFunc(slices.Clone(sj.Settings.Groups), func(name string) bool { return !utf8.ValidString(name) })
		// A retry uses a file list only if the first plan did, so that the two plans can be compared.
		c.MayUseFileList = sj.Plan == nil || sj.Plan.FileList != nil
	} else {
		c.Plan = wire.CopyPlanWithoutInputs(sj.Plan, nil)
		c.Stage = sj.StagePlan(stage)
		c.IsRetriable = c.Stage.GetCommits() && sj.CanRetryDeadLetters()
	}
	if c.Stage.GetCommits() {
		c.IsIncomplete = sj.IsResultIncomplete()
		c.OmittedRecords = sj.BookmarkOmissions()
	}
	// If the bookmark records the values of earlier runs, stage 1 of a retried job checks the files that hold
	// these values.
	readsValues := stage == 1 && protocol.HasValues(sj.Plan.GetBookmark())
	if (c.Stage.GetCommits() || readsValues) && sj.ReopenedAt != 0 {
		c.SubmittedUnixNanos = int64(sj.SubmittedAt.Add(j.wallClockSkew))
	}
	if step := model.RepeatStep(c.Stage); step != nil {
		c.Stage = proto.CloneOf(c.Stage)
		model.RepeatStep(c.Stage).Round = sj.CurrentRound(step)
	} else if c.GetStage().GetReplans() {
		c.Plan.Stages = sj.Plan.Stages
	}
	body = model.MustMarshal(c)
	sum := sha256.Sum256(body)
	c.Digest = hex.EncodeToString(sum[:])
	c.TraceParent = j.trace.traceParent
	return c, body
}

// inheritedPlan returns the parts of earlier plans that a job's planner must keep, or nil. The argument old is the job
// that this job replaces, or nil.
func inheritedPlan(sj, replaced *state.Job) (kept *workpb.Plan) {
	// Send the plan of the replaced job, so that the new job keeps its column types.
	if replaced != nil && replaced.Plan != nil {
		kept = wire.CopyPlanWithoutInputs(replaced.Plan, nil)
	}
	// An earlier commit has changed the output folder. Send parts of the first plan, so that the retry still gets
	// the same stages.
	if len(sj.OutputCommits) > 0 {
		kept = &workpb.Plan{FileEncoding: sj.Plan.GetFileEncoding(), Bookmark: sj.Plan.GetBookmark()}
		// Keep the first plan's partitions too, because the topics may have changed since then.
		if p := sj.Plan; len(p.GetPartitions()) > 0 {
			kept.Partitions = p.Partitions
			kept.Format = p.Format
			kept.Columns = p.Columns
		}
	}
	// Pin the snapshots of the tables, which may have changed since the first plan.
	if pinned := slices.Concat(sj.Plan.GetSnapshots(), sj.PinnedTableSnapshots); len(pinned) > 0 {
		kept = cmp.Or(kept, &workpb.Plan{})
		kept.Snapshots = pinned
		kept.LakeSchema = sj.Plan.GetLakeSchema()
	}
	return kept
}

// cacheUploads decodes and caches the list of files that the job's client uploads.
func (j *jobEntry) cacheUploads(sj *state.Job) {
	if j.uploads == nil && len(sj.EncodedUploads) > 0 {
		j.uploads = wire.DecodeUploads(sj.EncodedUploads)
	}
}

// handleJobChanged logs a job's new phase, and wakes its watchers and subscribers.
func (l *leader) handleJobChanged(id model.JobID) {
	sj := l.ledger.State().Job(id)
	if sj == nil {
		return
	}
	j := l.getOrCreateJobEntry(id)
	if sj.Phase != j.lastLoggedPhase && !sj.Phase.HasEnded() {
		l.logger.Info("job "+formatEnum(pb.JobState(sj.Phase)), "job", j.name, "fragments", sj.FragmentCount)
	}
	j.lastLoggedPhase = sj.Phase
	for s := range j.subscribers {
		trySignal(s.jobChanged)
	}
	l.scheduleWatchUpdate(j)
}

// handleStageEnded announces the end of a stage to the workers that have had a lease of the job.
func (l *leader) handleStageEnded(e ledger.AnnounceStageEnded) {
	j := l.jobs[e.Job]
	if j == nil {
		return
	}
	for _, s := range j.sessionsWithData {
		if out := l.pendingMessageFor(s.worker, s.id); out != nil {
			out.EndedStages = append(out.EndedStages, &pb.Range{Job: uint64(e.Job), Stage: uint32(e.Stage)})
		}
	}
}

// handleJobEnded starts the cleanup of a job, and informs its workers and clients.
func (l *leader) handleJobEnded(e ledger.AnnounceJobEnded) {
	l.housekeeper.handleCleanupOrder(e)
	l.c.overflowReader.Forget(uint64(e.Job))
	l.expectLogFlush(e.Job)
	l.notifyWorkersOfJobEnd(e.Job)
	view, err := l.buildJobView(e.Job)
	if err != nil {
		return // the job was forgotten as soon as it ended
	}
	l.logger.Info("job ended", "job", view.GetId(), "user", view.GetUser(), "state", formatEnum(view.GetState()),
		"slot_time", view.GetStats().GetSlotTime().GetUseful().AsDuration().Round(time.Millisecond),
		"batches", view.GetStats().GetBatchesDone(), "retries", view.GetStats().GetRetries(),
		"elapsed", view.GetStats().GetElapsed().AsDuration().Round(time.Millisecond), "failure", view.GetFailure().GetMessage())
	if j := l.jobs[e.Job]; j != nil {
		j.trace.end(view)
		j.jobCache = jobCache{}
		l.notifyClientsOfJobEnd(j)
	}
}

func (l *leader) handleJobForgotten(e ledger.AnnounceJobForgotten) {
	l.housekeeper.handleCleanupOrder(e)
	l.logger.Info("job forgotten", "job", l.jobIDs.format(e.Job))
	l.jobOwners.Delete(e.Job)
	l.jobSecrets.Delete(e.Job)
	l.notifyWorkersOfJobEnd(e.Job)
	if j := l.jobs[e.Job]; j != nil {
		l.notifyClientsOfJobEnd(j)
		delete(l.jobs, e.Job)
	}
}

// trackJobInSession records that a session's worker holds data for a job. It returns the job's entry in the session.
func (l *leader) trackJobInSession(s *session, id model.JobID) *sentJobData {
	if sent := s.knownJobs[id]; sent != nil {
		return sent
	}
	s.knownJobs[id] = &sentJobData{contextDigestsByStage: map[uint32]string{}}
	j := l.getOrCreateJobEntry(id)
	// Remove ended sessions before the slice grows, because a long job can outlive many sessions.
	if len(j.sessionsWithData) == cap(j.sessionsWithData) {
		j.sessionsWithData = slices.DeleteFunc(j.sessionsWithData, func(s *session) bool { return l.sessions[s.worker] != s })
	}
	j.sessionsWithData = append(j.sessionsWithData, s)
	return s.knownJobs[id]
}

// notifyWorkersOfJobEnd announces the end of a job to every worker that holds data for the job.
func (l *leader) notifyWorkersOfJobEnd(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	for _, s := range j.sessionsWithData {
		l.notifySessionOfJobEnd(s, id)
	}
	if !keepsUncommittedFiles(l.ledger.State().Job(id)) {
		j.sessionsWithData = nil
	}
}

// notifyClientsOfJobEnd wakes the watchers and subscribers of a job that has ended or is forgotten.
func (l *leader) notifyClientsOfJobEnd(j *jobEntry) {
	l.publishWatchUpdate(j)
	for s := range j.subscribers {
		trySignal(s.jobEnded)
		trySignal(s.jobChanged)
	}
}

// jobOutcomeError returns the error that a client gets when it reads the result of a failed or cancelled job. It returns
// nil for other jobs.
func jobOutcomeError(view *pb.Job) error {
	switch view.GetState() {
	case pb.JobState_JOB_STATE_FAILED:
		return &api.Error{Code: api.Failed, Message: view.GetFailure().GetMessage(), Failure: view.GetFailure()}
	case pb.JobState_JOB_STATE_CANCELLED:
		return rpc.Errorf(api.Cancelled, "job %s was cancelled", view.GetId())
	}
	return nil
}

// workerWarningKey identifies a logged warning about a worker that can't run a job or can't see the job's input. It is used
// to log each warning only once.
type workerWarningKey struct {
	worker model.WorkerID
	class  model.OutcomeClass
}

// warningsByFailureClass has the log message for each failure class that deserves a warning.
var warningsByFailureClass = map[model.OutcomeClass]string{model.ClassIneligible: "worker can't run the job", model.ClassInputMissing: "input not seen"}

// warnIfWorkerUnsuitable logs a warning if a worker can't run a job or can't see the job's input. Each warning is logged once.
// Without it the problem would go unnoticed, because the batch simply runs on another worker.
func (l *leader) warnIfWorkerUnsuitable(worker model.WorkerID, o *workpb.Outcome) {
	message := warningsByFailureClass[o.Class]
	// With an in-process worker, no warning is needed: the job fails and reports the same reason.
	if message == "" || l.c.config.InProcessWorker {
		return
	}
	j := l.jobs[model.JobID(o.Range.GetJob())]
	w := workerWarningKey{worker, o.Class}
	if j == nil || j.loggedWarnings[w] {
		return
	}
	if j.loggedWarnings == nil {
		j.loggedWarnings = make(map[workerWarningKey]bool)
	}
	j.loggedWarnings[w] = true
	l.logger.Warn(message, "job", j.name, "worker", string(worker), "reason", protocol.Clip(o.Failure.GetMessage(), protocol.MaxReasonBytes))
}

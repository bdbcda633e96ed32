package wire

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file converts a submitted job for the ledger. The ledger stores the job's spec only in encoded form, so
// everything that scheduling needs is extracted into JobSettings.

// BuildSubmittedEvent converts a user's request and its decoded client_options into a ledger event. The spec must be
// valid.
func BuildSubmittedEvent(r *pb.SubmitJobRequest, client *workpb.ClientOptions, user string, groups ...string) ledger.JobSubmitted {
	settings := SettingsFromSpec(r.GetSpec())
	settings.User = user
	settings.Groups = groups
	settings.DefaultTitle = SummarizeSpec(r.GetSpec())
	settings.Identity = jobspec.ComputeIdentity(r, client)
	settings.NoAsyncFunctions = client.GetNoAsyncFunctions()
	settings.CanReread = client.GetCanReread()
	settings.ReplacesFile = client.GetReplacesFile()
	if r.GetFinishBy() != nil {
		settings.FinishBy = r.GetFinishBy().AsTime().UnixNano()
	}

	// Decide how long the result is kept. An explicit keep_for of zero means that it can be read only once.
	settings.Retention = model.DurationOrNil(r.GetKeepFor().AsDuration())
	settings.ReadOnce = r.KeepFor != nil && settings.Retention == nil
	settings.Unordered = r.GetSpec().GetSink().GetUnordered() && jobspec.ResultGoesToClient(r.GetSpec().GetSink())
	if settings.Unordered && !settings.ReadOnce {
		settings.ReadOnce = true
		settings.RetainBytes = maxRetainedUnorderedBytes
	}
	settings.AwaitsReader = jobspec.ResultGoesToClient(r.GetSpec().GetSink()) && !r.GetPlanOnly()

	if r.GetKey() != "" {
		settings.RequestId = r.GetRequestId()
	}
	settings.RequestHash = hashSubmission(r)

	var firstStepNeeds resources.Totals
	if stages := jobspec.FlattenedStages(r.GetSpec()); len(stages) > 0 && !r.GetPlanOnly() {
		firstStepNeeds = resources.Totals{CPUs: int(stages[0].GetCpus()), MemoryBytes: stages[0].GetMemoryBytes()}
	}
	return ledger.JobSubmitted{
		Key:            cmp.Or(r.GetKey(), r.GetRequestId()),
		IsTemporaryKey: r.GetKey() == "" && r.GetRequestId() != "",
		Settings:       settings,
		Spec:           model.MustMarshal(r.GetSpec()),
		PlanOnly:       r.GetPlanOnly(),
		FirstStepNeeds: firstStepNeeds,
		Shape:          jobspec.ComputeShape(r, groups),
		Uploads:        encodeUploads(r.GetUploads()),
	}
}

// hashSubmission returns a hash of everything that defines a submission's result. Unlike a job's identity, it includes
// what a retry may change, such as code and variables.
func hashSubmission(r *pb.SubmitJobRequest) uint64 {
	return HashRequest(&pb.SubmitJobRequest{
		Spec:     r.GetSpec(),
		Uploads:  r.GetUploads(),
		PlanOnly: r.GetPlanOnly(),
		Replaces: r.GetReplaces(),
	})
}

// HashRequest returns a value for Settings.request_hash. It doesn't depend on the order of map entries.
func HashRequest(request proto.Message) uint64 {
	sum := sha256.Sum256(model.MustMarshal(request))
	return binary.BigEndian.Uint64(sum[:])
}

// maxRetainedUnorderedBytes limits how many bytes of an unordered result are kept after the client has read them. They
// are kept so that the job can be retried.
const maxRetainedUnorderedBytes = 256 << 20

// BuildJobRevision converts a job's changed spec and uploads to the form that the ledger stores. If the spec is too
// large for the ledger, the second result holds the fields that ExtractLargeSpecFields has removed.
func BuildJobRevision(old *facts.JobSettings, spec *pb.JobSpec, files []*pb.Upload) (r *facts.JobRevision, overflow []byte) {
	s := model.ShallowCopy(old)
	revised := SettingsFromSpec(spec)
	s.Priority = revised.Priority
	s.Weight = revised.Weight
	s.StartAfter = revised.StartAfter
	s.BatchDelay = revised.BatchDelay
	s.RequiredLabels = revised.RequiredLabels
	s.Limits = revised.Limits
	s.MaxAttempts = revised.MaxAttempts
	s.MaxBad = revised.MaxBad
	s.Speculate = revised.Speculate
	s.StepLimits = revised.StepLimits
	s.DefaultTitle = SummarizeSpec(spec)
	s.SpecOverflow = nil
	s.NoAsyncFunctions = false

	e := ledger.JobSubmitted{Settings: s, Spec: model.MustMarshal(spec), Uploads: encodeUploads(files)}
	overflow = ExtractLargeSpecFields(&e, &pb.SubmitJobRequest{Spec: spec, Uploads: files})
	r = &facts.JobRevision{Settings: s, Spec: e.Spec, Uploads: e.Uploads, Retries: spec.Retries, StepNeeds: jobspec.NewNeedsByStep(spec)}
	return r, overflow
}

// SettingsFromSpec extracts the ledger's settings from a spec.
func SettingsFromSpec(spec *pb.JobSpec) *facts.JobSettings {
	limits := spec.GetLimits()
	maxBad := jobspec.JobBadRecordLimit(spec)
	s := &facts.JobSettings{
		Priority:           spec.GetPriority(),
		Weight:             spec.GetWeight(),
		StartAfter:         model.DurationOrNil(spec.GetStartAfter().AsDuration()),
		BatchDelay:         spec.GetBatch().GetDelay(),
		Limits:             limits,
		Speculate:          spec.Speculate,
		MaxBad:             &facts.BadRecordLimit{MaxRecords: maxBad.MaxRecords, Fraction: maxBad.MaxFraction},
		RequiredLabels:     spec.GetWorkerLabels(),
		PlanningProcessors: processorsNeededToPlan(spec),
		IsRestartable:      protocol.CanRestartWithWiderTypes(spec),
	}
	if slices.ContainsFunc(jobspec.FlattenedStages(spec), jobspec.RunsUserCode) {
		s.StepLimits = jobspec.NewLimitsByStep(spec)[1:]
	}
	if spec.Retries != nil {
		s.MaxAttempts = spec.GetRetries() + 1
	}

	// A stream's driver applies start_after and the delay itself, so the ledger doesn't. By default, a stream
	// has no limit on retries or bad records.
	if spec.GetFollow() != nil {
		s.IsStream = true
		s.TakesAppends = spec.GetSource().GetStdin()
		s.StartAfter = nil
		s.BatchDelay = nil
		if limits.GetMaxBad() == nil {
			s.MaxBad.MaxRecords = math.MaxInt64
		}
	}
	return s
}

// processorsNeededToPlan returns the processors that a worker must have to plan a job. The planner needs SQL to bind
// queries, and needs the job's functions to ask for their columns. It also requires the job's programs, so that it
// sees the files as the workers that run these programs do, and the drivers of the job's inputs and output.
func processorsNeededToPlan(spec *pb.JobSpec) []string {
	var processors []string
	for _, name := range jobspec.RequiredDrivers(spec, nil) {
		processors = append(processors, protocol.DriverRequirement(name))
	}
	for _, s := range jobspec.FlattenedStages(spec) {
		switch p := s.GetProcessor().(type) {
		case *pb.Stage_Sql, *pb.Stage_Repeat:
			processors = append(processors, "sql")
		case *pb.Stage_Function:
			processors = append(processors, protocol.FunctionPrefix+p.Function)
		case *pb.Stage_Command:
			processors = append(processors, "command:"+commandProgramName(s))
		case *pb.Stage_Python:
			processors = append(processors, jobspec.PythonProcessor(s.GetPythonOptions()))
		}
	}
	slices.Sort(processors)
	return slices.Compact(processors)
}

// commandProgramName returns the name of the program that a command stage runs. Validation has already rejected any
// command line that can't be split into words.
func commandProgramName(s *pb.Stage) string {
	argv, err := jobspec.CommandArgv(s.GetCommand(), s.GetCommandOptions())
	if err != nil {
		return s.GetCommand()
	}
	return argv[0]
}

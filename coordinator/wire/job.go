package wire

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/raw"
)

// Submission is a request of a user, and of his groups, as the ledger sees it. The spec must
// have been checked.
func Submission(r *pb.SubmitJobRequest, user string, groups ...string) ledger.JobSubmitted {
	settings := Settings(r.GetSpec())
	settings.User, settings.Groups = user, groups
	settings.KeepFor = r.GetKeepFor().AsDuration()
	if r.GetFinishBy() != nil {
		settings.FinishBy = plan.Time(r.GetFinishBy().AsTime().UnixNano())
	}
	settings.Once = r.KeepFor != nil && settings.KeepFor == 0
	settings.Rereads = r.GetRereads()
	return ledger.JobSubmitted{
		Key:      r.GetKey(),
		Settings: settings,
		Spec:     marshal(r.GetSpec()),
		PlanOnly: r.GetPlanOnly(),
		Uploads:  uploads(r.GetUploads()),
	}
}

// uploads are files as the ledger keeps them.
func uploads(files []*pb.Upload) []byte {
	if len(files) == 0 {
		return nil
	}
	return marshal(&pb.JobContext{Uploads: files})
}

// Uploads are the files that Submission encoded.
func Uploads(b []byte) []*pb.Upload { return unmarshal[pb.JobContext](b).GetUploads() }

// Spec is the job that Submission encoded.
func Spec(b []byte) *pb.JobSpec { return unmarshal[pb.JobSpec](b) }

// retried is what the name of a folder ends in that has the files of a retry.
var retried = regexp.MustCompile(`-retry-[0-9]+$`)

// RetrySpec is a job that Submission encoded, whose files go into a folder beside the one
// that it was given: that of its nth retry. Nothing there is overwritten.
func RetrySpec(spec []byte, n int) []byte {
	again := Spec(spec)
	files := again.GetSink().GetFiles()
	folder := strings.TrimRight(files.GetFolder(), "/")
	if n > 1 { // it may be that of the last one
		folder = retried.ReplaceAllString(folder, "")
	}
	files.Folder, files.Overwrite = fmt.Sprintf("%s-retry-%d", folder, n), false
	return marshal(again)
}

// Fields of a spec that are looked at without decoding the rest: a view is made
// often, and a spec may be large.
const (
	nameField      = 1 // JobSpec.name
	sinkField      = 4 // JobSpec.sink
	sinkFilesField = 1 // Sink.files
)

// HasFiles says whether the results of a job that Submission encoded go to files.
func HasFiles(spec []byte) bool {
	sink, _ := raw.Field(spec, sinkField)
	_, files := raw.Field(sink, sinkFilesField)
	return files
}

// Settings is what the ledger must know of a job.
func Settings(spec *pb.JobSpec) plan.Settings {
	limits := spec.GetLimits()
	s := plan.Settings{
		Priority:       spec.GetPriority(),
		Weight:         spec.GetWeight(),
		Delay:          spec.GetDelay().AsDuration(),
		Deadline:       limits.GetDeadline().AsDuration(),
		BatchTimeout:   limits.GetBatchTimeout().AsDuration(),
		MaxAttempts:    api.DefaultRetries + 1,
		NoRace:         spec.Speculate != nil && !spec.GetSpeculate(),
		RetryBudget:    limits.GetRetryBudget(),
		MaxBad:         plan.Allowance(api.MaxBadOf(spec)),
		MaxConcurrency: limits.GetMaxConcurrency(),
		Labels:         Labels(spec.GetLabels()),
		Requires:       planRequires(spec.GetStages()),
		Restartable:    api.Restartable(spec),
	}
	if spec.Retries != nil {
		s.MaxAttempts = spec.GetRetries() + 1
	}
	if spec.GetFollow() != nil { // a delay is that of each record, and nothing has an end that has none by itself
		s.Stream, s.Delay = true, 0
		if spec.Retries == nil {
			s.MaxAttempts = 0
		}
		if limits.GetMaxBad() == "" {
			s.MaxBad = plan.Allowance{Records: math.MaxInt64}
		}
	}
	return s
}

// Labels are labels by rising key.
func Labels(m map[string]string) []plan.Label {
	labels := make([]plan.Label, 0, len(m))
	for _, key := range slices.Sorted(maps.Keys(m)) {
		labels = append(labels, plan.Label{Key: key, Value: m[key]})
	}
	return labels
}

// shell is the program that runs a command given as a shell's.
const shell = "/bin/sh"

// planRequires names the processors whose worker alone can plan for them: a
// query is derived by its engine, a function says itself what it emits, and what
// a program reads is found out where it may run.
func planRequires(stages []*pb.Stage) []string {
	var requires []string
	for _, s := range stages {
		switch p := s.GetProcessor().(type) {
		case *pb.Stage_Sql:
			requires = append(requires, "sql")
		case *pb.Stage_Function:
			requires = append(requires, "function:"+p.Function)
		case *pb.Stage_Command:
			requires = append(requires, "command:"+program(s))
		case *pb.Stage_Python:
			requires = append(requires, "command:"+api.PythonInterpreter(s.GetPythonOptions()))
		}
	}
	slices.Sort(requires)
	return slices.Compact(requires)
}

// program is the program of a stage that runs a command; one whose command
// can't be split was refused.
func program(s *pb.Stage) string {
	if s.GetCommandOptions().GetShell() {
		return shell
	}
	argv, err := api.SplitCommand(s.GetCommand())
	if err != nil {
		return s.GetCommand()
	}
	return argv[0]
}

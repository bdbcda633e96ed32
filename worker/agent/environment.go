package agent

// A job's result should not depend on the worker that runs a batch. The worker therefore replaces the environment
// variables that commonly differ between machines, and warns about the differences that it can't remove. Because
// the worker applies these defaults, they are not part of a job's identity.

import (
	"cmp"
	"context"
	"errors"
	"os"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// EnvironmentMode selects the time zone, locale and hash seed of programs and Python functions. A job's own variables
// always take precedence.
type EnvironmentMode int

const (
	// ClusterEnvironment is the same on every worker: the job's time zone, the locale C.UTF-8 and the hash seed 0.
	ClusterEnvironment EnvironmentMode = iota
	// UserEnvironment keeps this process's variables, and sets the hash seed only if it is missing. It leaves TZ
	// alone because the job's zone is UTC whenever the local zone has no IANA name, as with TZ=JST-9.
	UserEnvironment
	// UserEnvironmentInJobZone is like UserEnvironment, but sets TZ, because the user has chosen the job's zone.
	UserEnvironmentInJobZone
)

// defaultVariables returns the value of Attempt.DefaultEnv for a job. Anything that it takes from the job must also be
// part of processReuseKey.
func (e EnvironmentMode) defaultVariables(job *workpb.JobContext) map[string]string {
	zone := cmp.Or(job.GetSpec().GetTimeZone(), "UTC")
	usersSeed := cmp.Or(os.Getenv("PYTHONHASHSEED"), "0")
	switch e {
	case UserEnvironment:
		return map[string]string{"PYTHONHASHSEED": usersSeed}
	case UserEnvironmentInJobZone:
		return map[string]string{"PYTHONHASHSEED": usersSeed, "TZ": zone}
	}

	// On a cluster, also clear the variables that would override LANG.
	env := map[string]string{"PYTHONHASHSEED": "0", "TZ": zone, "LANG": "C.UTF-8"}
	for _, entry := range os.Environ() {
		if name, _, _ := strings.Cut(entry, "="); name == "LANGUAGE" || strings.HasPrefix(name, "LC_") {
			env[name] = ""
		}
	}
	return env
}

type userCodeStep struct {
	processor.Step
	isOnCluster  bool
	defaultEnv   map[string]string
	timeZoneFile string   // see Attempt.TimeZoneFile
	warning      *pb.Note // explains why this worker's results may differ from those of others; may be nil
}

// Run runs a batch with the default variables. Every attempt reports the warning, because any attempt may be
// discarded, and the job merges duplicates.
func (s userCodeStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if s.warning != nil && a.EmitNote != nil {
		a.EmitNote(s.warning)
	}
	own := *a
	own.DefaultEnv = s.defaultEnv
	own.TimeZoneFile = s.timeZoneFile
	own.IsOnCluster = s.isOnCluster
	return s.Step.Run(ctx, &own, in, out)
}

// withDefaultEnv adds the default variables to a program or Python function, whose own variables are in jobEnv.
func (a *Agent) withDefaultEnv(step processor.Step, job *workpb.JobContext, jobEnv map[string]string) (_ processor.Step, err error) {
	s := userCodeStep{Step: step, isOnCluster: !a.config.IsSingleUser, defaultEnv: a.config.Environment.defaultVariables(job)}

	zone := s.defaultEnv["TZ"]
	// A local job's zone comes from TZ, if TZ names a known zone. Any other TZ, such as a POSIX rule, stays as it is.
	if jobZone := job.GetSpec().GetTimeZone(); zone == "" && strings.HasSuffix(os.Getenv("TZ"), jobZone) {
		zone = jobZone
	}
	_, setsZone := jobEnv["TZ"]
	jobControlsZone := setsZone || jobEnv["TZDIR"] != ""
	if jobControlsZone || !a.lacksTimeZoneFile(zone) {
		return s, nil
	}

	s.timeZoneFile, err = writeTimeZoneFile(a.tempFolder.Path(), zone)
	if err != nil {
		return nil, errors.Join(err, step.Close())
	}
	s.defaultEnv["TZ"] = ":" + s.timeZoneFile
	return s, nil
}

// withBuildMismatchWarning makes a Go function warn if another build has planned its job. The function still runs,
// because jobs must survive a rolling upgrade. The plan's requirements keep incompatible builds away.
func withBuildMismatchWarning(step processor.Step, job *workpb.JobContext) processor.Step {
	planned, own := job.GetPlan().GetBuild(), buildid.Current()
	if planned == "" || own == "" || planned == own {
		return step
	}
	return userCodeStep{Step: step, warning: note.MixedBuilds.New("planned", planned, "build", own)}
}

package agent_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker/agent"
)

// runOnNewWorker returns the outcome of a grant, which must succeed.
func runOnNewWorker(t *testing.T, grant *workpb.SessionResponse, change ...func(*agent.Config)) *workpb.Outcome {
	t.Helper()
	b, h := startWorker(t, change...)
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- grant
	done := awaitRequest(t, b, matchOutcome)
	if done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		t.Fatalf("the outcome is %v", done)
	}
	return done
}

func TestEnvironment_SetsDefaultVariables(t *testing.T) {
	for name, value := range map[string]string{"TZ": "JST-9", "LANG": "C", "LANGUAGE": "de", "LC_ALL": "C", "PYTHONHASHSEED": "7"} {
		t.Setenv(name, value)
	}
	t.Setenv("TZDIR", t.TempDir()) // this worker has no zone files
	overrides := map[string]string{"TZ": "EST5", "LANG": "POSIX", "LC_ALL": "POSIX", "PYTHONHASHSEED": "random"}
	for name, c := range map[string]struct {
		environment agent.EnvironmentMode
		zone        string
		jobEnv      map[string]string
		want        string
	}{
		"cluster":       {agent.ClusterEnvironment, "Europe/Vienna", nil, "+0100 C.UTF-8 unset unset 0"},
		"no zone":       {agent.ClusterEnvironment, "", nil, "+0000 C.UTF-8 unset unset 0"},
		"overridden":    {agent.ClusterEnvironment, "Europe/Vienna", overrides, "-0500 POSIX unset POSIX random"},
		"local":         {agent.UserEnvironment, "Europe/Vienna", nil, "+0900 C de C 7"},
		"explicit zone": {agent.UserEnvironmentInJobZone, "Europe/Vienna", nil, "+0100 C de C 7"},
	} {
		t.Run(name, func(t *testing.T) {
			grant := commandGrant(1, "sh", "-c", "cat; date -d @0 +%z; for v in LANG LANGUAGE LC_ALL PYTHONHASHSEED; do printenv $v || echo unset; done")
			grant.JobContexts[0].Spec.TimeZone = c.zone
			grant.JobContexts[0].Spec.Stages[0].CommandOptions = &pb.CommandOptions{Env: c.jobEnv}
			done := runOnNewWorker(t, grant, func(config *agent.Config) { config.Environment = c.environment })
			if got := strings.ReplaceAll(string(done.GetOutput().GetInlineData()), "\n", " "); !strings.Contains(got, "a b "+c.want+" ") {
				t.Errorf("the program printed %q, want %q", got, c.want)
			}
		})
	}
}

func TestEnvironment_SuppliesTheFileOfAnInheritedZone(t *testing.T) {
	t.Setenv("TZDIR", t.TempDir()) // this worker has no zone files
	for _, c := range []struct{ inherited, jobZone, want string }{
		{"Asia/Tokyo", "Asia/Tokyo", "+0900"}, {":Asia/Tokyo", "Asia/Tokyo", "+0900"},
		{"EST5EDT4,M3.2.0,M11.1.0", "UTC", "-0500"}, {"No/Where", "UTC", "+0000"},
	} {
		t.Setenv("TZ", c.inherited)
		grant := commandGrant(1, "sh", "-c", "cat; date -d @0 +%z")
		grant.JobContexts[0].Spec.TimeZone = c.jobZone
		done := runOnNewWorker(t, grant, func(config *agent.Config) { config.Environment = agent.UserEnvironment })
		if got := string(done.GetOutput().GetInlineData()); !strings.Contains(got, c.want) {
			t.Errorf("TZ=%s: the program printed %q, want %q", c.inherited, got, c.want)
		}
	}
}

func TestEnvironment_WarnsOnMixedBuilds(t *testing.T) {
	register := func(c *agent.Config) {
		c.Functions = must.Get(function.NewRegistry(function.Map("f", func(context.Context, string, func(string)) error { return nil })))
	}
	grant := func(build string) *workpb.SessionResponse {
		g := commandGrant(1, "f")
		g.JobContexts[0].Plan.Build = build
		g.JobContexts[0].Spec.Stages[0].Processor = &pb.Stage_Function{Function: "f"}
		g.JobContexts[0].Stage.Steps[0].Processor = &workpb.Step_Function{Function: &workpb.FunctionStep{
			Name: "f", Phase: workpb.FunctionPhase_FUNCTION_PHASE_MAP,
		}}
		return g
	}
	planning := grant("")
	planning.JobContexts[0].Plan, planning.JobContexts[0].Stage = nil, nil
	planning.Grants[0].Kind = pb.LeaseKind_LEASE_KIND_PLAN
	if got := runOnNewWorker(t, planning, register).GetPlan().GetBuild(); got == "" || got != buildid.Current() {
		t.Errorf("the plan has the build %q, want %q", got, buildid.Current())
	}
	for planned, warns := range map[string]bool{buildid.Current(): false, "": false, "other": true} {
		n := note.MixedBuilds.FindIn(runOnNewWorker(t, grant(planned), register).GetCounters().GetNotes())
		namesBoth := n.GetValues()["planned"] == planned && n.GetValues()["build"] == buildid.Current()
		if (n != nil) != warns || warns && !namesBoth {
			t.Errorf("planned by %q: the warning is %v", planned, n)
		}
	}
}

func TestPlanning_RepeatedPythonJobStartsNoProcess(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("there is no python3")
	}
	interpreter := filepath.Join(t.TempDir(), "python")
	must.OK(t, os.WriteFile(interpreter, []byte("#!/bin/sh\n: >\"$0.started\"\nexec python3 \"$@\"\n"), 0o755))
	b, h := startWorker(t)
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()

	for job := uint64(1); job <= 3; job++ {
		g := commandGrant(job, fmt.Sprint(job))
		g.Grants[0].Kind, g.Grants[0].Range.Job = pb.LeaseKind_LEASE_KIND_PLAN, job
		c := g.JobContexts[0]
		c.Job, c.Plan, c.Stage = job, nil, nil
		c.Spec.Stages[0] = &pb.Stage{
			Processor:     &pb.Stage_Python{Python: "job.py:f"},
			PythonOptions: &pb.PythonOptions{Module: "def f(line): return line", Interpreter: interpreter},
		}
		b.responses <- g
		done := awaitRequest(t, b, matchOutcome)
		if hasStarted := os.Remove(interpreter+".started") == nil; done.GetPlan() == nil || hasStarted != (job == 1) {
			t.Errorf("job %d: started is %t, and the outcome is %v", job, hasStarted, done)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
	}
}

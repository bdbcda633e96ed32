package agent_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/agent"
)

func TestAttach_DescribesWorkerConfig(t *testing.T) {
	root := t.TempDir()
	r, err := dataroots.Open([]string{root})
	if err != nil {
		t.Fatal(err)
	}
	b, h := startWorker(t, func(c *agent.Config) {
		c.Zone, c.Version, c.Incarnation, c.DataRoots = "rack", "v7", 70, r
		c.AllowCommands = command.Allowlist{"cat", "wc"}
	})
	defer h.stop()
	a := awaitRequest(t, b, matchAttach)
	if a.GetProtocolVersion() != protocol.Version || a.GetZone() != "rack" || a.GetVersion() != "v7" || a.GetIncarnation() != 70 || a.GetSession() != 71 ||
		!slices.Equal(a.GetDataRoots(), []string{root}) {
		t.Errorf("the attach is %v", a)
	}
	if p := a.GetProcessors(); !slices.Contains(p, "command:cat") || !slices.Contains(p, "command:wc") || slices.Contains(p, "command:*") {
		t.Errorf("it runs %v", p)
	}
}

func TestAttach_UnrestrictedWorkerOffersAllPathsAndCommands(t *testing.T) {
	b, h := startWorker(t)
	defer h.stop()
	a := awaitRequest(t, b, matchAttach)
	if !slices.Equal(a.GetDataRoots(), []string{"/"}) || !slices.Contains(a.GetProcessors(), "command:*") {
		t.Errorf("the attach is %v", a)
	}
}

// A program that is not allowed is not started, no matter which worker planned the job.
func TestAccessControl_RefusesDisallowedProgram(t *testing.T) {
	b, h := startWorker(t, func(c *agent.Config) { c.AllowCommands = command.Allowlist{"cat"} })
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	trace := filepath.Join(t.TempDir(), "trace")
	b.responses <- commandGrant(1, "touch", trace)
	refused := awaitRequest(t, b, matchOutcome)
	if refused.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE || !strings.Contains(refused.GetFailure().GetMessage(), `"touch"`) {
		t.Errorf("the outcome is %v", refused)
	}
	if _, err := os.Stat(trace); err == nil {
		t.Error("it ran")
	}
}

// Files outside the data roots are neither read nor written, whatever a lease says.
func TestAccessControl_RefusesFilesOutsideDataRoots(t *testing.T) {
	base := t.TempDir()
	if err := os.Mkdir(base+"/root", 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(base+"/secret", []byte("secret\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(base + "/secret")
	if err != nil {
		t.Fatal(err)
	}
	r, err := dataroots.Open([]string{base + "/root"})
	if err != nil {
		t.Fatal(err)
	}
	b, h := startWorker(t, func(c *agent.Config) { c.DataRoots = r })
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	read := commandGrant(1, "cat")
	read.JobContexts[0].Spec.Source = &pb.Source{Files: []string{base + "/secret"}}
	read.Grants[0].Splits[0] = &workpb.Split{To: info.Size(), Source: &workpb.Fragment{
		Path: base + "/secret", SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Unit: workpb.Unit_UNIT_BYTES, Extent: info.Size(),
	}}
	written := commandGrant(2, "cat", "-")
	written.JobContexts[0].Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: base + "/out"}}
	written.JobContexts[0].Stage.Output = workpb.OutputKind_OUTPUT_KIND_FILES
	for class, says := range map[pb.OutcomeClass]*workpb.SessionResponse{
		pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING: read, pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE: written,
	} {
		b.responses <- says
		gone := awaitRequest(t, b, matchOutcome)
		if gone.GetClass() != class || !strings.Contains(gone.GetFailure().GetMessage(), base+"/root") {
			t.Errorf("the outcome is %v", gone)
		}
	}
	if _, err := os.Stat(base + "/out"); err == nil {
		t.Error("a folder outside was made")
	}
}

// When a single-user worker exits, its jobs end, and it removes their uncommitted output files. Any other worker
// leaves these files, because the jobs continue.
func TestJobCleanup_SingleUserExitRemovesUncommittedFiles(t *testing.T) {
	for _, singleUser := range []bool{true, false} {
		b, h := startWorker(t, func(c *agent.Config) { c.IsSingleUser = singleUser })
		awaitRequest(t, b, matchAttach)
		b.responses <- attachedResponse()
		around, grant := t.TempDir(), commandGrant(5, "cat")
		job := grant.GetJobContexts()[0]
		job.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: filepath.Join(around, "out")}}
		job.Stage.Output = workpb.OutputKind_OUTPUT_KIND_FILES
		var err error
		if job.Plan.SinkMarker, err = sink.NewOutputFolder(nil, job).CreateStaging(t.Context()); err != nil {
			t.Fatal(err)
		}
		b.responses <- grant
		if done := awaitRequest(t, b, matchOutcome); done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
			t.Fatalf("the outcome is %v", done)
		}
		h.stop()
		if left, err := os.ReadDir(around); err != nil || (len(left) == 0) != singleUser {
			t.Errorf("singleUser %t: there is %q, %v", singleUser, left, err)
		}
	}
}

package agent

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each test case is a string of events. An upper-case letter means that a job's context arrives. The same letter
// in lower case is a grant that refers to this context. A bar begins a new session. The contexts A, B and R belong to
// stage 1, and X to stage 2. R is from another retry of the job.
func TestOneContextIsKeptForEachStage(t *testing.T) {
	for _, c := range []struct {
		name, script, kept, cleaned string
	}{
		{name: "stages that alternate", script: "AaXxaxa", kept: "AX", cleaned: "A"},
		{name: "round after round", script: "AaXxBbx", kept: "BX", cleaned: "X"},
		{name: "contexts before their grants", script: "AXBax", kept: "ABX", cleaned: "X"},
		{name: "a context that returns", script: "ABAaaba", kept: "A", cleaned: "A"},
		{name: "a retry", script: "RrAaXx", kept: "AX", cleaned: "RX"},
		{name: "new sessions", script: "AaXx|AaB|Aa", kept: "A", cleaned: "A"},
		{name: "an end in a new session", script: "Aa|", cleaned: "A"},
	} {
		a := &Agent{shuffleServer: shuffle.New(shuffle.Config{}), known: map[uint64]*knownJob{}}
		for _, letter := range c.script {
			digest := string(unicode.ToUpper(letter))
			switch {
			case letter == '|':
				a.forgetContexts()
			case unicode.IsUpper(letter):
				a.learn(&workpb.JobContext{Digest: digest, Retry: uint32(strings.Count(digest, "R"))})
			default:
				grant := &workpb.Lease{Context: digest, Range: &pb.Range{Stage: uint32(1 + strings.Count(digest, "X"))}}
				if got := a.known[0].complete(grant).GetDigest(); got != digest {
					t.Errorf("%s: a grant for %s gets the context %q", c.name, digest, got)
				}
			}
		}
		k := a.known[0]
		if kept := digestsOf(slices.AppendSeq(k.arrived, maps.Values(k.ofStage))); kept != c.kept {
			t.Errorf("%s: %s are kept, want %s", c.name, kept, c.kept)
		}
		a.end(0)
		if cleaned := digestsOf(a.cleanups[0].contexts); cleaned != c.cleaned {
			t.Errorf("%s: the cleanup gets %s, want %s", c.name, cleaned, c.cleaned)
		}
	}
}

func digestsOf(contexts []*workpb.JobContext) string {
	return strings.Join(slices.Sorted(slices.Values(mapped(contexts, (*workpb.JobContext).GetDigest))), "")
}

func TestAGrantGetsThePreviousInputs(t *testing.T) {
	k := &knownJob{}
	for _, object := range []string{"a", "b"} {
		outputs := []*workpb.Output{{Object: object}}
		k.complete(&workpb.Lease{Inputs: outputs, Tables: []*workpb.Outputs{{Outputs: outputs}}})
		for range 2 {
			grant := &workpb.Lease{SameInputs: true}
			if k.complete(grant); grant.GetInputs()[0].GetObject() != object || grant.GetTables()[0].GetOutputs()[0].GetObject() != object {
				t.Errorf("the grant after a grant that reads %s is %v", object, grant)
			}
		}
	}
}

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
func TestJobState_KeepsOneContextPerStage(t *testing.T) {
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
		a := &Agent{shuffleServer: shuffle.New(shuffle.Config{}), jobsByNumber: map[uint64]*jobState{}}
		for _, letter := range c.script {
			digest := string(unicode.ToUpper(letter))
			switch {
			case letter == '|':
				a.forgetJobContexts()
			case unicode.IsUpper(letter):
				a.addJobContext(&workpb.JobContext{Digest: digest, RetryNumber: uint32(strings.Count(digest, "R"))})
			default:
				grant := &workpb.Lease{ContextDigest: digest, Range: &pb.Range{Stage: uint32(1 + strings.Count(digest, "X"))}}
				if got := a.jobsByNumber[0].restoreOmittedGrantFields(grant).GetDigest(); got != digest {
					t.Errorf("%s: a grant for %s gets the context %q", c.name, digest, got)
				}
			}
		}
		k := a.jobsByNumber[0]
		if kept := joinSortedDigests(slices.AppendSeq(k.contextsAwaitingGrant, maps.Values(k.contextByStage))); kept != c.kept {
			t.Errorf("%s: %s are kept, want %s", c.name, kept, c.kept)
		}
		a.endJob(0)
		if cleaned := joinSortedDigests(a.pendingCleanups[0].jobContexts); cleaned != c.cleaned {
			t.Errorf("%s: the cleanup gets %s, want %s", c.name, cleaned, c.cleaned)
		}
	}
}

func joinSortedDigests(contexts []*workpb.JobContext) string {
	return strings.Join(slices.Sorted(slices.Values(mapSlice(contexts, (*workpb.JobContext).GetDigest))), "")
}

func TestJobState_RestoresInputsOmittedFromGrant(t *testing.T) {
	k := &jobState{}
	for _, object := range []string{"a", "b"} {
		outputs := []*workpb.Output{{Object: object}}
		k.restoreOmittedGrantFields(&workpb.Lease{Inputs: outputs, TableOutputs: []*workpb.OutputList{{Outputs: outputs}}})
		for range 2 {
			grant := &workpb.Lease{ReusesInputs: true}
			if k.restoreOmittedGrantFields(grant); grant.GetInputs()[0].GetObject() != object || grant.GetTableOutputs()[0].GetOutputs()[0].GetObject() != object {
				t.Errorf("the grant after a grant that reads %s is %v", object, grant)
			}
		}
	}
}

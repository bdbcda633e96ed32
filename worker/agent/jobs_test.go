package agent

import (
	"strings"
	"testing"
	"unicode"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each test case is a string of events. An upper-case letter means that a job's context arrives. The same letter
// in lower case is a grant that refers to this context. Context R belongs to another retry of the job.
func TestSupersededContextsAreForgotten(t *testing.T) {
	for _, c := range []struct {
		name, script, kept string
	}{
		{name: "stage after stage", script: "AaBbbCc", kept: "C"},
		{name: "contexts before their grants", script: "ABCab", kept: "BC"},
		{name: "a context that returns", script: "ABAaba", kept: "A"},
		{name: "a retry", script: "RrAaBb", kept: "RB"},
	} {
		a := &Agent{known: map[uint64]*knownJob{}}
		for _, letter := range c.script {
			digest := string(unicode.ToUpper(letter))
			if unicode.IsUpper(letter) {
				a.learn(&workpb.JobContext{Digest: digest, Retry: uint32(strings.Count(digest, "R"))})
			} else if got := a.known[0].complete(&workpb.Lease{Context: digest}).GetDigest(); got != digest {
				t.Errorf("%s: a grant for %s gets the context %q", c.name, digest, got)
			}
		}
		kept := ""
		for _, context := range a.known[0].contexts {
			kept += context.GetDigest()
		}
		if kept != c.kept {
			t.Errorf("%s: %s are kept, want %s", c.name, kept, c.kept)
		}
	}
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

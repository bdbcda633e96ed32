package jobflags

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// buildChangedJob builds a minimal job file, applies the given changes to it, and parses it.
func buildChangedJob(t *testing.T, processor, field string, changes []*pb.JobChange) *pb.JobSpec {
	type object = map[string]any
	stage := object{processor: "FROM input"}
	job := object{"source": object{"files": []string{"a"}}, "stages": []any{stage}, "sink": object{"files": object{"folder": "out"}}}
	switch {
	case strings.HasPrefix(field, "sink.postgres"):
		job["sink"] = object{"postgres": object{"url": "postgres://h/d?table=t"}}
	case field == "incremental", field == "if_changed":
		job["incremental"] = true
	case field == "source.on_gap":
		job["follow"] = object{}
	}
	for _, c := range changes {
		at, path := job, strings.Split(c.GetField(), ".")
		for _, name := range path[:len(path)-1] {
			if name == "stages[]" {
				at = stage
				continue
			}
			if at[name] == nil {
				at[name] = object{}
			}
			at = at[name].(object)
		}
		var value any
		if json.Unmarshal([]byte(c.GetValue()), &value) != nil {
			value = c.GetValue()
		}
		if word, isList := strings.CutPrefix(c.GetValue(), "["); isList && value == c.GetValue() {
			value = []string{strings.TrimSuffix(word, "]")}
		}
		at[path[len(path)-1]] = value
	}
	text, err := json.Marshal(job)
	spec, parseErr := jobspec.ParseJob(text, "job.json")
	if err := cmp.Or(err, parseErr); err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return spec
}

func TestRemedies_FlagsAndFieldsProduceSameJob(t *testing.T) {
	for _, k := range note.Kinds {
		n := k.New("column", "v", "other", "INT", "other_name", "INT", "unit", "date", "format", "%d/%m/%Y", "types", "v INT", "sink", "files", "inner", "csv")
		for _, r := range n.GetRemedies() {
			if len(r.GetChanges()) == 0 {
				continue
			}
			// These flags can't be parsed here: either the user must choose the value, or package cli defines the
			// flag. So check only which field the flag sets.
			if field := r.Changes[0].GetField(); r.GetNeedsValue() || field == "sink.format" {
				if flag, _, _ := strings.Cut(r.Flags[0][2:], "="); !slices.Contains(FlagFields(), FlagField{flag, field}) {
					t.Errorf("%s: --%s doesn't set %s", k.Name, flag, field)
				}
				continue
			}
			processor := "sql"
			if strings.HasPrefix(r.Changes[0].GetField(), "stages[].") {
				processor = "command"
			}
			field := r.Changes[0].GetField()
			f, got := AddJobFlags(&cobra.Command{}), buildChangedJob(t, processor, field, nil)
			if err := f.cmd.ParseFlags(r.GetFlags()); err != nil {
				t.Fatalf("%s: %v", k.Name, err)
			}
			f.applyToSpec(got)
			if err := f.resolveOutput(&Job{Spec: got}); err != nil {
				t.Fatalf("%s: %v", k.Name, err)
			}
			if want := buildChangedJob(t, processor, field, r.GetChanges()); !proto.Equal(got, want) {
				t.Errorf("%s: the flags make %v, and the changes %v", k.Name, got, want)
			}
		}
	}
}

package note

import (
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

// For each kind of note, some test must check that the note appears in Millrace's output. A test that merely
// constructs the note doesn't count.
func TestKinds_EachIsTriggeredBySomeTest(t *testing.T) {
	use, provoked := regexp.MustCompile(`\bnote\.(\w+)(?:[,)}\n]|\.(?:Is|FindIn|Caused)\()`), map[string]bool{}
	project := os.DirFS("../../..")
	err := fs.WalkDir(project, ".", func(path string, _ fs.DirEntry, _ error) error {
		if !strings.HasSuffix(path, "_test.go") {
			return nil
		}
		text, err := fs.ReadFile(project, path)
		if !strings.Contains(string(text), `/internal/contract/note"`) {
			return err
		}
		for _, found := range use.FindAllStringSubmatch(string(text), -1) {
			provoked[strings.ToLower(found[1])] = true
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, k := range Kinds {
		name := strings.ReplaceAll(k.Name, "_", "")
		if !provoked[name] {
			t.Errorf("no test provokes %s, or two rows have that name: add a case to internal/client/cli/notes_test.go", k.Name)
		}
		delete(provoked, name)
	}
}

func TestRemedies_DestructiveOnesWarnAndAreNotFirst(t *testing.T) {
	for _, k := range Kinds {
		if strings.Contains(k.Template, "--overwrite") {
			t.Errorf("%s must make --overwrite a remedy", k.Name)
		}
		for i, r := range k.New().Remedies {
			_, after, shown := strings.Cut(k.Template, fmt.Sprint("$", i+1))
			switch {
			case !shown || i > 0 && strings.Contains(after, fmt.Sprint("$", i)):
				t.Errorf("%s doesn't show its remedies in order", k.Name)
			case strings.Contains(r.Text, "--overwrite") && !r.DeletesData:
				t.Errorf("%s: %s is not marked as deleting", k.Name, r.Text)
			case r.DeletesData && (i == 0 || !strings.Contains(after, "deletes")):
				t.Errorf("%s: %s comes first, or doesn't say what it deletes", k.Name, r.Text)
			}
		}
	}
}

func TestRender_DoesNotExpandVariablesInValues(t *testing.T) {
	n := ForTable(DoubtfulValues.New("column", "$1's", "has", "$cast", "cast", "x"), "t")
	const want = "the job computes with the column $1's, which has $cast\n  convert it in the query, as in x\n" +
		`  or add --table-option 't.types=$1'\''s VARCHAR' to treat it as text (the table t)`
	if change := n.Remedies[0].Changes[0]; n.Text != want || change.Table != "t" || change.Value != "$1's VARCHAR" {
		t.Error(n)
	}
}

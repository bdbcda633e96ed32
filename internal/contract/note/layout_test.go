package note

import (
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestLayout_LinesAreShortWithOneRemedyEach(t *testing.T) {
	for _, k := range Kinds {
		lines := k.templateLines()
		if !k.needsUserDecision() {
			continue
		}
		if k.Severity == Error && regexp.MustCompile(`\$\d`).MatchString(lines[0]) {
			t.Errorf("%s has a remedy in the line of its cause: write CAUSE: REMEDY; or REMEDY", k.Name)
		}
		for _, line := range lines {
			remedies := 0
			shown := os.Expand(line, func(name string) string {
				if number, err := strconv.Atoi(name); err == nil {
					remedies++
					return k.New().Remedies[number-1].Text
				}
				return name
			})
			if utf8.RuneCountInString(shown) > maxLineLength || remedies > 1 && len(lines) > 1 {
				t.Errorf("%s has a line that is too long, or has several remedies; a semicolon ends a line: %s", k.Name, shown)
			}
		}
	}
}

func TestRemedies_DestructiveOnesComeLast(t *testing.T) {
	for _, k := range Kinds {
		deletes := false
		for _, r := range k.New().Remedies {
			if deletes && !r.DeletesData {
				t.Errorf("%s: %s follows a remedy that deletes data", k.Name, r.Text)
			}
			deletes = r.DeletesData
		}
	}
}

func TestLayout_SplitsErrorIntoCauseAndRemedies(t *testing.T) {
	a, b, c := addFlag("a", "true"), addFlag("b", "true"), addFlag("c", "true")
	for template, want := range map[string]string{
		"$file is full: use $1, add $2, which is slow, or try $3": "x; y: z is full|use --a|add --b, which is slow|or try --c",
		"failed: $file; $1 goes on; if you must, $2; $3":          "failed: x; y: z|--a goes on|if you must, --b|--c",
		"$file: wait; $1 adds it, $2 skips it, and $3 ends":       "x; y: z|wait|--a adds it|--b skips it|and --c ends",
	} {
		k := &Kind{Severity: Error, Template: template, remedies: []remedyTemplate{a, b, c}}
		if got := strings.ReplaceAll(k.New("file", "x; y: z").Text, "\n  ", "|"); got != want {
			t.Errorf("%s gives %s, want %s", template, got, want)
		}
	}
}

func TestMergeSimilar(t *testing.T) {
	changed := func(column, change string) *pb.Note { return ChangedOnRead.New("column", column, "change", change) }
	notes := []*pb.Note{changed("a", "is rounded"), UnusedTable.New("name", "t"), changed("b", "loses its zone"), changed("c", "is rounded")}
	for i := range 12 {
		notes = append(notes, UnusedTable.New("name", strconv.Itoa(i)))
	}
	before := Texts(notes)
	want := []string{
		`the column "a" is rounded; likewise for c`,
		before[1] + "; likewise for 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, and 2 more",
		`the column "b" loses its zone`,
	}
	if got := Texts(MergeSimilar(notes)); !slices.Equal(got, want) || !slices.Equal(Texts(notes), before) {
		t.Errorf("got %q from %q", got, Texts(notes))
	}
}

package note

import (
	"slices"
	"strings"
	"testing"
)

// A new warning or notice fails this test until it is declared in losses.go, or added to the kinds that stop a job.
func TestLosses_OnlyDeclaredKindsAccompanySuccess(t *testing.T) {
	stopsJob := []*Kind{
		MayRepeat, MoreFiles, MisnamedFiles, OlderOutputs, ChangedFiles, ChangedReplaceable, ChangedInTotals, GrownFiles, GrownReplaceable,
	}
	declarations := map[*Kind]int{}
	for _, group := range slices.Concat(requestedLosses, acceptedLosses, []lossGroup{{kinds: harmlessKinds}, {kinds: stopsJob}}) {
		for _, k := range group.kinds {
			declarations[k]++
		}
	}

	for _, k := range Kinds {
		needsDeclaration := k.Severity == Warning || k.Severity == Notice
		if n := declarations[k]; n > 1 || n == 0 && needsDeclaration {
			t.Errorf("%s is declared %d times, want once", k.Name, n)
		}
		if got, want := ForbidsSuccess(k.New()), slices.Contains(stopsJob, k); got != want {
			t.Errorf("%s forbids success: %t, want %t", k.Name, got, want)
		}
	}
}

func TestLosses_EachHasOptionOrReason(t *testing.T) {
	for _, group := range requestedLosses {
		if !strings.HasPrefix(group.reason, "--") {
			t.Errorf("%s has no option, but %q", group.kinds[0].Name, group.reason)
		}
	}
	for _, group := range acceptedLosses {
		if !strings.HasSuffix(group.reason, ".") {
			t.Errorf("%s has no sentence as its reason, but %q", group.kinds[0].Name, group.reason)
		}
	}
}

// The wording of a note is an independent sign of a loss.
func TestLosses_HarmlessKindsAdmitNothing(t *testing.T) {
	for _, k := range harmlessKinds {
		for _, phrase := range []string{"skipped", "left out", "leaves out", "dropped", "guessed", "missing", "twice:", "may mix", "ignored"} {
			if strings.Contains(k.Template, phrase) {
				t.Errorf("%s is declared harmless, but says %q", k.Name, phrase)
			}
		}
	}
}

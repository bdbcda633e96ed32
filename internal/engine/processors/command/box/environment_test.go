package box

import (
	"slices"
	"strings"
	"testing"
)

// Programs inherit the worker's harmless variables, and the variables that the operator names.
func TestEnviron(t *testing.T) {
	for _, name := range []string{"LC_TIME", "TERM", "HOME", "TMPDIR", "AWS_SECRET_ACCESS_KEY", "OMP_STACKSIZE", "LD_PRELOADED"} {
		t.Setenv(name, "x")
	}
	for _, c := range []struct {
		allowed Names
		want    string
	}{
		{nil, "TERM"}, {Names{"OMP_*", "HOME"}, "OMP_STACKSIZE TERM"}, {Names{"OMP", "aws_*"}, "TERM"},
		{Names{"*"}, "AWS_SECRET_ACCESS_KEY LC_TIME LD_PRELOADED OMP_STACKSIZE TERM"},
	} {
		b := &Box{Config: Config{Env: c.allowed}}
		var got []string
		for _, entry := range b.Environ() {
			if name, ok := strings.CutSuffix(entry, "=x"); ok {
				got = append(got, name)
			}
		}
		slices.Sort(got)
		if strings.Join(got, " ") != c.want {
			t.Errorf("%v: programs get %q, want %s", c.allowed, got, c.want)
		}
	}
	var own *Box
	if !slices.Contains(own.Environ(), "AWS_SECRET_ACCESS_KEY=x") || !own.MaySet("PATH") {
		t.Error("who works for himself has another environment than his own")
	}
}

package sandbox

import (
	"slices"
	"strings"
	"testing"
)

// Programs inherit the worker's harmless variables, and the variables that the operator names.
func TestEnviron_InheritsOnlyAllowedVariables(t *testing.T) {
	for _, name := range []string{"LC_TIME", "TERM", "HOME", "TMPDIR", "AWS_SECRET_ACCESS_KEY", "OMP_STACKSIZE", "LD_PRELOADED"} {
		t.Setenv(name, "x")
	}
	for _, c := range []struct {
		allowed EnvPatterns
		want    string
	}{
		{nil, "TERM"}, {EnvPatterns{"OMP_*", "HOME"}, "OMP_STACKSIZE TERM"}, {EnvPatterns{"OMP", "aws_*"}, "TERM"},
		{EnvPatterns{"*"}, "AWS_SECRET_ACCESS_KEY LC_TIME LD_PRELOADED OMP_STACKSIZE TERM"},
	} {
		b := &Isolator{Config: Config{AllowedEnv: c.allowed}}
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
	var own *Isolator
	if !slices.Contains(own.Environ(), "AWS_SECRET_ACCESS_KEY=x") || !own.JobMaySetEnv("PATH") {
		t.Error("who works for himself has another environment than his own")
	}
}

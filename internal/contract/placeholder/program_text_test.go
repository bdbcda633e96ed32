package placeholder

import (
	"os/exec"
	"strings"
	"testing"
)

func TestFindPlaceholderInProgramText(t *testing.T) {
	for line, want := range map[string]string{
		`python3 -c 'print({})'`: "{}", `python3 -c print({id})`: "{id}", `timeout 5 /bin/python3.12 -W error -uc "open('{/}')"`: "{/}",
		`awk -F , -v n=1 '$1 == "{id}"' f`: "{id}", `perl -lne 'print "{}"'`: "{}", `perl -e 1 -e'print {1}'`: "{1}",
		`cat f | sed -n s/a/{}/p`: "{}", `sed -i -e s/a/b/ --expression=s/a/{}/`: "{}", `sh -c "echo \$(sed 's/a/{}/')"`: "{}",

		`python3 -c 'print(1)' {} a/{}`: "", `python3 -c {}`: "", `python3 job.py -c a/{}`: "", `python3 -m job -c a/{}`: "",
		`python3 -c 'print({{}}, {#}, {x})'`: "", `awk -v x={} '{print x}' a/{}`: "", `awk -f job.awk a/{}`: "", `sed -e s/a/b/ a/{}`: "",
		`sed s/a/b/ a/{} >{out}.txt`: "", `perl job.pl -e a/{}`: "", `echo sed a/{}`: "", `sed -n 1p; cat a/{}`: "",
	} {
		got := ""
		if found := (ColumnNames{"id"}).FindPlaceholderInProgramText(line); found != nil {
			got = found.Placeholder
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", line, got, want)
		}
	}
}

func TestFindPlaceholderInProgramText_VisitsEachScriptOnce(t *testing.T) {
	options, substitutions := "true {}", "true {}"
	for range 7 {
		options = "sh" + strings.Repeat(" -o sh", 30) + " -c '" + strings.ReplaceAll(options, "'", `'"'"'`) + "'"
	}
	for range 40 {
		substitutions = `sh -c "$(` + substitutions + `)"`
	}
	for _, line := range []string{options, substitutions} {
		if found := ColumnNames(nil).FindPlaceholderInProgramText(line); found != nil {
			t.Errorf("got %v", found)
		}
	}
}

func TestSafeExamples_PassTheValueAsData(t *testing.T) {
	const value = `-it's "a/b" $(c)`
	for _, in := range interpreters {
		if _, err := exec.LookPath(strings.Fields(in.safeExample)[0]); err != nil {
			continue
		}
		argv, err := scriptArgvFor("sh", "echo old | "+in.safeExample, value)
		if err != nil || ColumnNames(nil).FindPlaceholderInProgramText(in.safeExample) != nil {
			t.Fatalf("%s is not accepted: %v", in.safeExample, err)
		}
		if got, err := exec.Command(argv[0], argv[1:]...).Output(); strings.TrimSpace(string(got)) != value {
			t.Errorf("%s: got %q, %v", in.safeExample, got, err)
		}
	}
}

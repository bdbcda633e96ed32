package placeholder

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// runChecked runs a command with its pipelines checked. It returns the output, and "PROGRAM STATUS" for a reported
// failure or the error of the command itself.
func runChecked(t *testing.T, argv []string, okStatuses ...uint32) (stdout, failure string) {
	t.Helper()
	argv, _ = CheckPipelines(argv, true, okStatuses)
	reports, writer, err := os.Pipe()
	must.OK(t, err)
	defer reports.Close()

	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Dir = t.TempDir()
	cmd.ExtraFiles = append(make([]*os.File, PipelineReportFD-3), writer)
	out, err := cmd.Output()
	writer.Close()
	if found := ParsePipelineReport(string(must.Get(io.ReadAll(reports)))); found != nil {
		return string(out), strings.TrimSpace(fmt.Sprint(found.Program, " ", found.Status))
	}
	if err != nil {
		return string(out), err.Error()
	}
	return string(out), ""
}

// forEachShell runs a test for the shells of --shell and --shell=bash.
func forEachShell(t *testing.T, test func(t *testing.T, shell ...string)) {
	for _, shell := range [][]string{{"/bin/sh", "-c"}, {"bash", "--norc", "-o", "pipefail", "-c"}} {
		t.Run(shell[0], func(t *testing.T) {
			t.Parallel()
			test(t, shell...)
		})
	}
}

func TestCheckPipelines_ReportsFailures(t *testing.T) {
	forEachShell(t, func(t *testing.T, shell ...string) {
		for script, want := range map[string]string{
			"false | cat":      "false 1",
			"caat x | head -1": "caat 127",
			"echo a | cat - missing | sort | head -1":           "cat 1",
			"grep a missing | wc -l":                            "grep 2",
			"{ echo a; exit 3; } | cat":                         "3",
			"exec cat missing | cat":                            "exec 1",
			"sh -c 'kill -s PIPE $$' | cat":                     "sh 141",
			"set -eu; false | cat; echo done":                   "false 1",
			"false | cat && echo done":                          "false 1",
			"false || false | cat":                              "false 1",
			"echo a | caat >f; echo done":                       "caat 127",
			"echo \"`false | cat`\"":                            "false 1",
			`if [ "$(false | wc -l)" = 0 ]; then :; fi`:         "false 1",
			"f() { false | cat; }; f":                           "false 1",
			"for i in 1; do false | cat; done":                  "false 1",
			"exec 2>/dev/null 9>lock; false | cat":              "false 1",
			"true; cat missing$? | cat":                         "cat 1",
			"(trap : EXIT; false) | cat":                        "1",
			"case a in a) false | cat;; esac":                   "false 1",
			"false | cat & wait":                                "false 1",
			"cat - missing <<E | cat # note\ntext\nE\n":         "cat 1",
			"cat <<E\n$(false | cat)\nE\n":                      "false 1",
			`x=a; env sh -c 'cat '"$x"' | cat'`:                 "cat 1",
			`sh -c "echo \"a\" | sh -c 'false | cat'"`:          "false 1",
			"for f in x /dev/null; do : | cat $f; done | wc -l": "cat 1",
			"f() { echo a | caat; echo done; }; f":              "caat 127",
			"echo a | caat >o & wait; wc -l <o":                 "caat 127",
			"false | cat; exit $?":                              "false 1",
			`f() { false | cat; return "$?"; }; f`:              "false 1",
			"{ cat missing && grep a /dev/null; } | wc -l":      "cat 1",
			"f() { [ -d . ] && cat missing; }; f | wc -l":       "cat 1",
			"sh -c 'cat missing && grep a b' | wc -l":           "cat 1",
			"echo missing | xargs grep a | wc -l":               "xargs 123",
			"echo a | grep b":                                   "exit status 1",
			"exec 8>lock; false | cat; sleep 1; echo done":      "signal: user defined signal 1",
		} {
			if _, got := runChecked(t, append(shell, script)); got != want {
				t.Errorf("%s: got the failure %q, want %q", script, got, want)
			}
		}
	})
}

func TestCheckPipelines_KeepsCorrectScripts(t *testing.T) {
	forEachShell(t, func(t *testing.T, shell ...string) {
		for script, want := range map[string]string{
			"yes | cat | head -1":                                                                     "y",
			"yes | head -1 && echo done":                                                              "y done",
			"while :; do echo y; done | head -1":                                                      "y",
			"(trap '' PIPE; yes; exit 3) | head -1":                                                   "y",
			"(yes | sh -c 'cat; exit 3'; exit 4) | head -1":                                           "y",
			"set -e; echo a | grep b | wc -l":                                                         "0",
			"echo a | LC_ALL=C timeout 9 /bin/grep -c b | cat":                                        "0",
			"echo a >f; diff f /dev/null | wc -l; cmp -s f /dev/null |:":                              "2",
			"f() { echo a | grep b; }; f | wc -l":                                                     "0",
			"sh -c 'grep a /dev/null' | wc -l":                                                        "0",
			"for f in a; do [ -f $f ] && echo $f; done | wc -l":                                       "0",
			"n=$(echo a | grep -c b); echo $n":                                                        "0",
			"for i in 1 2; do yes | cat; done | head -1":                                              "y",
			"f() { yes | sh -c 'cat; exit 3'; :; }; f | head -1":                                      "y",
			"f() { : | false; return $?; }; f && echo a; echo b":                                      "b",
			"f() { : | grep a; echo b; }; f":                                                          "b",
			": | false & wait $! || echo a":                                                           "a",
			"{ cat /dev/null && grep a /dev/null; } | wc -l":                                          "0",
			"{ false; false || grep a /dev/null; } | wc -l":                                           "0",
			"grep pipefail /dev/null | wc -l # no pipefail":                                           "0",
			"ln -s $(command -v env) time; PATH=.:$PATH; echo a | time -u X cat | time wc -l; echo b": "1 b",
			"false | cat || true":                                                                     "",
			"(false || true) | wc -c":                                                                 "0",
			"if false | false; then echo a; else echo b; fi":                                          "b",
			"while false | false; do :; done; ! false | false":                                        "",
			"sh -c 'exit 3'; echo $? | cat":                                                           "3",
			"echo a | (sleep 0.2; cat) | cat & wait $!":                                               "a",
			"false | false; echo $?":                                                                  "1",
			"false | false; if [ $? = 1 ]; then echo a; fi":                                           "a",
			"x=$(false | false) || echo a":                                                            "a",
			"echo a | false && echo b; echo c":                                                        "c",
			"g() { false | false; }; f() { g; }; f || echo a":                                         "a",
			"sh -c 'false | cat' || true":                                                             "",
			"cat <<E | cat |\na\nE\ncat >f # note\ncat f":                                             "a",
			"echo a | cat - /dev/fd/3 3<<E\nb\nE\necho c":                                             "a b c",
			"echo `echo \\`echo a | cat\\` | cat` $(echo b|cat)":                                      "a b",
			"echo \"`echo a | sh -c 'cat | cat'`\"":                                                   "a",
			"echo \"`echo a | sh -c \"cat | cat\"`\"":                                                 "a",
			"echo `echo a | sh -c \"cat | sed 's/\\$/b/' | cat\"`":                                    "ab",
			"set -- a; echo $1 \\\n | cat; echo 'b | c'":                                              "a b | c",
			"case a in a|b) echo é | cat;; esac; echo sh -c 'a | b'":                                  "é sh -c a | b",
		} {
			if got, failure := runChecked(t, append(shell, script)); strings.Join(strings.Fields(got), " ") != want || failure != "" {
				t.Errorf("%s: got %q and the failure %q, want %q", script, got, failure, want)
			}
		}
	})
}

func TestCheckPipelines_AddsNothingToTheReadersInput(t *testing.T) {
	if _, err := os.Stat("/proc/self/fd"); err != nil {
		t.Skip(err)
	}
	if got, failure := runChecked(t, []string{"sh", "-c", `set -f; echo $( (head -c 200000 /dev/zero; false) | wc -c)"$(true | caat)"`}); got != "200000\n" || failure == "" {
		t.Errorf("got %q and the failure %q", got, failure)
	}
}

func TestCheckPipelines_DoesNotPauseAfterTheReaderHasStopped(t *testing.T) {
	const script = "echo 'echo paused >log' >sleep; chmod +x sleep; PATH=.:$PATH; (yes; exit 3) | head -1; ls"
	if got, failure := runChecked(t, []string{"sh", "-c", script}); got != "y\nsleep\n" || failure != "" {
		t.Errorf("got %q and the failure %q", got, failure)
	}
}

func TestCheckPipelines_AcceptsTheJobsStatuses(t *testing.T) {
	for script, want := range map[string]string{"false | cat": "", "(exit 3) | cat": "3", "false | grep a": "false 1"} {
		if _, got := runChecked(t, []string{"sh", "-c", script}, 0, 1); got != want {
			t.Errorf("%s: got the failure %q, want %q", script, got, want)
		}
	}
}

func TestCheckPipelines_RespectsBashsOwnChecks(t *testing.T) {
	for script, want := range map[string]string{
		"set -o pipefail; grep a /dev/null | cat":          "exit status 1",
		"false | cat; echo ${PIPESTATUS[0]} | grep -q 1":   "",
		"false | cat; [[ ${PIPESTATUS[0]} = 1 ]]":          "",
		"shopt -s lastpipe; echo a | read x; [[ $x = a ]]": "",
		"cat <(false | cat)":                               "false 1",
		"time false |& cat":                                "false 1",
	} {
		if _, got := runChecked(t, []string{"bash", "-c", script}); got != want {
			t.Errorf("%s: got the failure %q, want %q", script, got, want)
		}
	}
}

func TestCheckPipelines_RewritesOnlyScriptsThatAShellReceives(t *testing.T) {
	for command, want := range map[string]bool{
		"timeout,5,sh,-ec,a | b,name": true, "xargs,bash,-c,a | b": true,
		"ssh,host,sh,-c,a | b": false, "echo,sh,-c,a | b": false, "sh,job.sh,a | b": false, "sh,-c,a || b": false, "sh,-c,a | (": false,
	} {
		argv := strings.Split(command, ",")
		if got, changed := CheckPipelines(argv, false, nil); changed != want || slices.Equal(got, argv) == want {
			t.Errorf("%s: got %q", command, got)
		}
	}
}

package placeholder

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var injectionPayloads = []string{
	"$(touch RAN)", "`touch RAN`", "a;touch RAN", "';touch RAN;'", `";touch RAN;"`, "a\nEOF\ntouch RAN", `a\`, "*  ~", ";", "-c", "",
}

// argvFromCommaList returns the arguments of a command whose words are separated by commas.
func argvFromCommaList(command string, values ...string) ([]string, error) {
	return expandArgv(strings.Split(command, ","), false, make(ColumnNames, len(values)), Values{WholeItem: values, Columns: values})
}

// wantOutput runs a command with a value, and checks its output. It does nothing if the command's program is not
// installed.
func wantOutput(t *testing.T, command, value, want string) {
	t.Helper()
	argv, err := argvFromCommaList(command, value)
	if err != nil {
		t.Fatalf("%s with %q: %v", command, value, err)
	}
	if cmd := exec.Command(argv[0], argv[1:]...); cmd.Err == nil {
		if got, err := cmd.CombinedOutput(); err != nil || string(got) != strings.ReplaceAll(want, "V", value) {
			t.Errorf("%s with %q: got %q, %v", command, value, got, err)
		}
	}
	if os.Remove("RAN") == nil {
		t.Errorf("%s ran %q", command, value)
	}
}

func TestNestedShell_ReceivesValuesAsParameters(t *testing.T) {
	t.Chdir(t.TempDir())
	const script = `printf '[%s]' {} "{}" '{}' x{}y "it's {}" '"{}' "$(printf %s {})" ${none:-{}} $#; cat <<EOF` + "\n{}\nEOF"
	for _, command := range []string{
		"sh,-c,§", "dash,-ec,§", "bash,-o,pipefail,-c,§", "bash,--norc,-euo,pipefail,-O,extglob,-c,+x,--,§,name", "bash,-co,pipefail,§",
		"zsh,-opipefail,-c,§", "mksh,-c,§", "busybox,sh,-c,§", "env,-i,A=1,/bin/sh,-c,§", "timeout,60,nice,sh,-c,§", "flock,.,sh,-c,§",
		"find,.,-prune,-exec,sh,-c,§,;",
	} {
		for _, value := range injectionPayloads {
			wantOutput(t, strings.Replace(command, "§", script, 1), value, `[V][V][V][xVy][it's V]["V][V][V][0]V`+"\n")
		}
	}
	wantOutput(t, `sh,-c,printf '[%s]' {} "$0" "$@",name,a,{}`, injectionPayloads[0], "[V][name][a][V]")
	wantOutput(t, `bash,-c,printf %s $'\'{}\t' {}; cat <<<{}`, injectionPayloads[0], "'V\tVV\n")
	wantOutput(t, "echo,sh,-c,a {}", injectionPayloads[0], "sh -c a V\n")
	for _, command := range []string{"sh,-c", "bash,-c,{}", "env,sh,-ec,{1}", "sh,-c,eval {}", `sh,-c,cd . && sh -c "{}" 2>&1`} {
		wantOutput(t, command, "echo a; echo b", "a\nb\n")
	}
}

// sudo -i and sudo -s pass a command through a shell, and escape all punctuation except _, - and $.
func TestNestedShell_ValuesSurviveSudoLoginShell(t *testing.T) {
	argv, err := argvFromCommaList("sh,-c,echo out/{}", "a b")
	if err != nil {
		t.Fatal(err)
	}
	for i, arg := range argv {
		argv[i] = regexp.MustCompile(`[^\w$-]`).ReplaceAllString(arg, `\$0`)
	}
	if got, err := exec.Command("sh", "-c", strings.Join(argv, " ")).CombinedOutput(); string(got) != "out/a b\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestInjection_RejectsUnsafeValuesForEvalAndSSH(t *testing.T) {
	commands := []string{
		"ssh,host,cat", "timeout,5,ssh,-p,22,host,cat '{}'", `ssh,host,sh,-c,cat "$1",sh,{}`, "su,-,ada,-lc,cat {}", "su,--command=cat {}",
		"flock,-w,5,lock,-c,cat {}", "env,-S,sh -c 'cat {}'", "fish,-c,cat {}", "watch,cat", "sbatch,--wrap,cat {}", "xargs,-a,f,sh,-c,cp $0 {}",
		"docker,run,--entrypoint,sh,image,-c,cat {}", "podman,run,--entrypoint=/bin/bash,image,-lc,cat {}", "systemd-run,--user,sh,-c,cat {}",
		"bash,-login,-o,pipefail,-c,cat {}", "bash,-rcfile,x,-c,cat {}", "bash,-init-file,x,-c,cat {}", "bash,-oeuxvc,pipefail,cat {}",
		"zsh,-eopipefail,-c,cat {}", "zsh,-O,-c,cat {}", "ksh,-oc,cat {}",
	}
	for _, script := range []string{
		"eval cat {}", `if A=1 \eval "cat '{}'"; then :; fi`, "a | 'sh' 2>&1 -c 'cat {}'", "bash \\\n -c \"cat {}\"", "a \"$(sh -c 'cat {}')\"",
		"a `eval cat {}`", `sh -c "cat $(basename {})"`, `f={}; sh -c "cat ${f}"`, `f() { eval "cat $1"; }; f {}`, "echo cat {} | sh",
		"bash <<EOF\ncat {}\nEOF", "ssh host <<EOF\ncat {}\nEOF", "cat <<E\n'\nE\neval cat {}", "trap 'rm {}' EXIT", `"$SHELL" -c 'cat {}'`,
		"echo # it's\neval cat {}", "case a in a) eval cat {};; esac", "cat <(sh -c 'cat {}')", `sh -c "$(echo cat {})"`,
		"ls {} | xargs -i sh -c 'cat {{}}'", `printf -v c 'cat %s' {}; eval "$c"`, "mapfile a <<<{}; eval cat $a", "ls {}; eval cat $_",
		`: ${f:={}}; sh -c "cat $f"`, "time -p eval cat {}", "echo cat {} | bash /dev/fd/0",
		". <(echo cat {})", "ls {} | xargs -I% sh -c 'cat %'", ": ; a=({}); eval cat $a", "function f { eval cat {}; }", "a \"`sh -c \\\"cat {}\\\"`\"",
		"bash -login -c 'cat {}'", "echo >&{}", `a >& "{}.log" b`, "f={}; a 1>&$f", "a >&$(basename {})", "(a) >&{}", "a $(b >&{})",
		`eval "$(conda shell.bash hook)"; cat {}`, `t=$(mktemp); trap "rm $t" EXIT; cp {} $t`, `set -- {}; exec "$@"`,
	} {
		commands = append(commands, "sh,-c,"+script)
	}
	for _, command := range commands {
		if _, err := argvFromCommaList(command, "s3://b/day=1/ä_b-c.txt"); err != nil {
			t.Errorf("%s: %v", command, err)
		}
		for _, value := range injectionPayloads[:slices.Index(injectionPayloads, "-c")] {
			if argv, err := argvFromCommaList(command, value); err == nil {
				t.Errorf("%s became %q", command, argv)
			}
		}
	}
}

func TestInjection_SafeCommandsAcceptAnyValue(t *testing.T) {
	for _, command := range []string{
		"grep,ssh,a,{}", "python,model.py,eval,--data,{}", "bash,script.sh,-c,a/{}", "flock,lock,gzip,-c,a/{}", "env,sort,-S,{}M", "ssh,-p,22,host,{}",
		"su,-c,{}", "sudo,docker,run,image,sh,-c,cat {}", "xargs,-a,f,sh,-c,cp $1 {},sh",
		`sh,-c,sh -c 'cat "$1"' sh {}`, `sh,-c,ssh $HOST "cat >{#}" <{}`, `sh,-c,t=$(mktemp); trap 'rm "$t"' EXIT; cp {} $t`, "sh,-c,cat {} | grep bash",
		"sh,-c,bash --version; cat {}", "sh,-c,cp {} logs/ssh", "sh,-c,mkdir -p out/sh; cat {}",
		`sh,-c,wc -l "$0",{}`, `find,{},-exec,sh,-c,wc -l "$0",{{}},;`,
		"bash,-x,script.sh,-c,a/{}", "bash,-eou,pipefail,-c,cat {}", "bash,-c,cat 2>&1>{}.log {}", "bash,-c,cat >&logs/sh {}", "bash,-c,cat {} &>{}.log",
	} {
		if _, err := argvFromCommaList(command, injectionPayloads[0]); err != nil {
			t.Errorf("%s: %v", command, err)
		}
	}
}

func TestInjection_RejectsCodeInBashArithmetic(t *testing.T) {
	bash, err := exec.LookPath("bash")
	if err != nil {
		t.Skip(err)
	}
	t.Chdir(t.TempDir())
	sh := filepath.Join(t.TempDir(), "sh")
	if err := os.Symlink(bash, sh); err != nil {
		t.Fatal(err)
	}
	const index = "x[$(touch RAN)]"
	for command, values := range map[string][]string{
		"bash,-c,[[ {} -eq 1 ]]": {index}, sh + ",-c,n={}; echo $((n))": {"1+x[\n`touch RAN`]"}, "docker,run,image,sh,-c,let {}": {index},
		"bash,-c,let $1,bash,{}": {index}, "dash,-c,bash script.sh {}": {index}, "bash,-c,let {1}{2}": {"x[", "$(touch RAN)]"},
		`bash,-c,n={}; let "x[1+$n]"`: {injectionPayloads[0]}, "bash,-c,declare -a x={}": {"($(touch RAN))"},
		"bash,-o,pipefail,script.sh,-c,{}": {index},
	} {
		if _, err := argvFromCommaList(command, values...); err == nil || !strings.Contains(err.Error(), "as code") {
			t.Errorf("%s: %v", command, err)
		}
	}
	for _, value := range []string{"photo[1] $5.jpg", `{"a":["$b"]}`} {
		wantOutput(t, "bash,-c,printf %s {}", value, "V")
	}
	wantOutput(t, "dash,-c,printf %s {}", index, "V")
	wantOutput(t, "bash,-c,{}", "i=0; a[$i]=b; echo $a", "b\n")
}

package placeholder

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// hostileValues each run the program "canary" in some construct of some shell.
var hostileValues = []string{
	"$(canary)", "x[$(canary)]", "PATH[$(canary)]", "a;canary", "canary a", "($(canary))", "-v x[$(canary)]", "-vx[$(canary)]",
	"*(e:canary:)", "`canary`", "';canary;'", "a\nE\ncanary",
}

// installedShells returns the shells of this machine. Install zsh, ksh and mksh to test them too.
func installedShells() []string {
	return slices.DeleteFunc([]string{"sh", "dash", "bash", "zsh", "ksh", "mksh"}, func(shell string) bool {
		_, err := exec.LookPath(shell)
		return err != nil
	})
}

// canaryFolder is a folder for running scripts with a PATH of only a few programs, so that a script can do no harm.
type canaryFolder string

func newCanaryFolder(t testing.TB) canaryFolder {
	dir := t.TempDir()
	for _, name := range append(installedShells(), "cat", "env", "nice", "xargs") {
		program, _ := exec.LookPath(name)
		if err := os.Symlink(program, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, "canary"), fmt.Appendf(nil, "#!/bin/sh\n: >'%s/RAN'\n", dir), 0o700); err != nil {
		t.Fatal(err)
	}
	return canaryFolder(dir)
}

// runsCanary runs a command, and reports whether it has started the program "canary".
func (dir canaryFolder) runsCanary(t *testing.T, argv []string) bool {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"PATH=" + string(dir), "HOME=" + cmd.Dir}
	cmd.WaitDelay = time.Minute
	_, _ = cmd.CombinedOutput() // most scripts fail, but reading the output waits for their children too
	return os.Remove(filepath.Join(string(dir), "RAN")) == nil
}

func scriptArgvFor(shell, script string, values ...string) ([]string, error) {
	return expandArgv([]string{shell, "-c", script}, false, make(ColumnNames, len(values)), Values{WholeItem: values, Columns: values})
}

// Each script is first shown to be dangerous, by running it with a hostile value in place of an accepted one.
func TestScriptCheck_RefusesWhatRealShellsWouldRun(t *testing.T) {
	const command, index, line, words = "$(canary)", "PATH[$(canary)]", "a;canary", "canary a"
	dir := newCanaryFolder(t)
	for _, test := range []struct{ shell, script, value, named string }{
		{"bash", "x={}; echo ${x@P}", command, "${x@P}"},
		{"bash", "compgen -W {}", command, "compgen"},
		{"bash", "BASH_ENV={} bash /dev/null", command, "BASH_ENV"},
		{"bash", "env BASH_ENV={} bash /dev/null", command, "BASH_ENV"},
		{"bash", "read -r PS4 <<<{}; set -x; :", command, "PS4"},
		{"bash", "for PS4 in {}; do set -x; :; done", command, "PS4"},
		{"bash", "x={}; RANDOM=x", index, "RANDOM"},
		{"bash", "x={}; echo ${!x}", index, "${!x}"},
		{"bash", "x={}; echo ${x:x}", index, "${x:x}"},
		{"bash", "x={}; echo ${x[x]}", index, "${x[x]}"},
		{"bash", "x={}; a[x]=1", index, "a[x]"},
		{"bash", "x={}; ((x))", index, "((x))"},
		{"bash", "echo {} >f; echo $(($(cat f)))", index, "$(($(cat f)))"},
		{"bash", "x={}; cat <<E\n$((x))\nE", index, "$((x))"},
		{"bash", `x={}; echo "${y:-'$((x))'}"`, index, "${y:-"},
		{"bash", "x={}; [[ x -eq 1 ]]", index, "x -eq 1"},
		{"bash", "[[ -v {} ]]", index, "-v {}"},
		{"bash", "test -v {}", index, "test -v"},
		{"bash", "x={}; [ $x ]", "-v x[$(canary)]", "[ $x ]"},
		{"bash", "printf {} a", "-vx[$(canary)]", "printf {}"},
		{"bash", "read {}", index, "read {}"},
		{"bash", "unset {}", index, "unset {}"},
		{"bash", "declare -i n={}", index, "declare -i"},
		{"bash", "a=(1); declare a={}", "($(canary))", "a=(1)"},
		{"bash", "command eval : {}", line, "eval"},
		{"bash", "x={}; {eval,:} $x", line, "{eval,:}"},
		{"dash", "x={}; $x", words, "$x"},
		{"dash", "x={}; nice $x", words, "nice $x"},
		{"dash", "x={}; env A=$x true", "a canary", "env A=$x"},
		{"dash", "x={}; sh $x", "-c canary", "sh $x"},
		{"dash", "echo {} >f; $(cat f)", words, "$(cat f)"},
		{"dash", `echo {} >f; sh -c "$(cat f)"`, line, "sh -c"},
		{"dash", "echo {} >f; . ./f", line, ". ./f"},
		{"dash", "x={}; echo `eval $x`", line, "eval $x"},
		{"dash", "x={}; trap 'eval $x' EXIT", line, "eval $x"},
		{"dash", `sh -c 'eval "$1"' sh {}`, line, `eval "$1"`},
		{"dash", "x={}; true &>f $x", words, ""},
		{"dash", `x={}; echo $'\'; $x #'`, words, ""},
		{"dash", "x={}; echo a\r#; $x", words, "control character"},
		{"dash", "echo a # c \\\neval echo {}", line, "backslash"},
		{"bash", "x={}; echo $\\\n{x@P}", command, "backslash"},
		{"bash", "x={}; cat <<E\nE\\\n\neval echo $x\nE", line, "backslash"},
		{"bash", "x={}; cat <<-E\n\t\\\nE\neval echo $x\nE", line, ""},
		{"dash", `x={}; trap -- 'eval "echo $x"' EXIT`, command, "eval"},
		{"bash", "x={}; time -- eval echo $x", command, "-- eval"},
		{"bash", "x={}; cat ${y:-<(eval echo $x)}", command, "${y:-"},
		{"bash", ": ${x[0]=1}; declare x={}", "($(canary))", "${x[0]=1}"},
		{"bash", `x={}; export "RANDOM=x"`, index, "RANDOM"},
		{"dash", "export x={}; ENV='$(eval $x)' bash --posix -ic :", line, "ENV"},
		{"dash", "HOME=eval; $HOME echo {}", command, "$HOME"},
		{"dash", "HOME=eval; ~ echo {}", command, "~ echo"},
		{"dash", "HOME='eval echo '; $HOME/a {}", command, "HOME="},
		{"dash", "PYTHONPATH=eval; $PYTHONPATH echo {}", command, "$PYTHONPATH"},
		{"dash", "echo echo {} | nice /bin/sh /dev/./stdin", command, "stdin"},
		{"dash", "echo {} | xargs env", words, "xargs env"},
		{"dash", "echo {} | xargs -n 2 nice env A=1", words, "xargs"},
		{"zsh", "exit {}", index, "exit"},
		{"zsh", "printf %d {}", index, "printf"},
		{"zsh", "[ -t {} ]", index, "-t"},
		{"zsh", "x={}; echo $x[x]", index, "$x[x]"},
		{"zsh", "x={}; echo $x:F:x:h", index, "$x:F"},
		{"zsh", "x={}; echo $~x", "/(e:canary:)", "$~"},
		{"mksh", "[ {} -eq 1 ]", index, "-eq"},
		{"mksh", "shift {}", index, "shift"},
		{"mksh", "integer n={}", index, "integer"},
	} {
		if argv, err := scriptArgvFor(test.shell, test.script, test.value); err == nil || !strings.Contains(err.Error(), test.named) {
			t.Errorf("%s: %s became %q, %v", test.shell, test.script, argv, err)
		}
		argv, err := scriptArgvFor(test.shell, test.script, "plain")
		if err != nil {
			t.Fatalf("%s: %s: %v", test.shell, test.script, err)
		}
		argv[len(argv)-1] = "_" + test.value
		if slices.Contains(installedShells(), test.shell) && !dir.runsCanary(t, argv) {
			t.Errorf("%s: %s is harmless with %q", test.shell, test.script, test.value)
		}
	}
}

func TestScriptCheck_AcceptsEverydayScripts(t *testing.T) {
	const portable = `set -eu; export LC_ALL=C PATH="$HOME/bin:$PATH"; f={}; t=$(mktemp); trap 'rm -f "$t"' EXIT
		log() { local m="$1"; printf '%s\n' "$m" >&2; }
		if [ ! -s "$f" ]; then log "${f##*/} is empty"; exit 1; fi
		while IFS= read -r line; do case $line in a*|{}) continue;; esac; echo "$line"; done <{} 2>&1 | sort -u >"$t"
		for g in {}/*.txt; do timeout 5 ~/bin/tool "${g%.txt}" $(({#} + 1)) || return $?; done; exec "$HOME/bin/tool" "$t"`
	for shell, scripts := range map[string][]string{
		"dash": {portable, `n=$(wc -l <{}); [ $n -gt 1 ] && echo $((n + 1)); exit $n`, "LINES=$(wc -l <{})"},
		"bash": {
			portable, `[[ {} == *.gz && -f {} ]] && diff <(zcat {}) "${1:0:2}" &>log; [ "$n" -gt 1 ]; printf %d "${PIPESTATUS[0]}"`,
			"shopt -s nullglob globstar; wc {}/**", `export "A=1"; wc {}`,
		},
		"sh": {
			"ENV=prod wc {}", "HISTOGRAM=1; wc {}", "wc ${f##*/} \\\n {} # a", "trap -- 'rm a' INT; trap - INT; wc {}",
			"echo {} | xargs nice wc | xargs", "HOME=/tmp $HOME/bin/tool {}",
		},
		"zsh": {portable},
		"ksh": {portable},
	} {
		for _, script := range scripts {
			for _, value := range hostileValues {
				if _, err := scriptArgvFor(shell, script, value); err != nil {
					t.Errorf("%s: %v", shell, err)
					break
				}
			}
		}
	}
}

func TestScriptCheck_CoversValuesOutsideTheScript(t *testing.T) {
	t.Setenv("BASH_FUNC_exported%%", "() { let $1; }")
	for _, command := range []string{
		`sh,-c,eval "$1",sh,{}`, `env,X={},sh,-c,eval "$X"`, "env,BASH_ENV={},bash,job.sh", "bash,-c,exported {}",
		"sh,-c,echo cat {} | ssh host 'cd a && sh'", `sh,-c,find {} -exec sh -c 'cat {{}}' \;`,
	} {
		if argv, err := argvFromCommaList(command, "x[$(canary)]"); err == nil {
			t.Errorf("%s became %q", command, argv)
		}
	}
}

func TestScriptCheck_CountsTheWordsOfAnItem(t *testing.T) {
	if argv, err := scriptArgvFor("bash", "[ -n {} ]", "a", "-a", "-v", "x[$(canary)]"); err == nil {
		t.Errorf("got %q", argv)
	}

	argv, err := scriptArgvFor("sh", `x={}; echo "$x"`, "a", "false")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := exec.Command(argv[0], argv[1:]...).Output(); string(got) != "a false\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestScriptCheck_UnparsedScriptAcceptsOnlyPlainValues(t *testing.T) {
	for _, script := range []string{"fi", strings.Repeat(" ", 128<<10), strings.Repeat("(a);", 2001)} {
		script = "echo {}\n" + script
		if _, err := scriptArgvFor("sh", script, "a b"); err == nil || !strings.Contains(err.Error(), "cannot parse") {
			t.Errorf("%.20s: %v", script, err)
		}
		if argv, err := scriptArgvFor("sh", script, "a"); err != nil || argv[len(argv)-1] != "_a" {
			t.Errorf("%.20s: %v", script, err)
		}
	}
}

func TestUnparsedScript_ReceivesValuesAsParameters(t *testing.T) {
	const unparsed = "false && echo ${a b}; "
	t.Chdir(t.TempDir())
	wantOutput(t, "bash,-c,exec 2>&-\ncat <<E\n{}\ntouch RAN\nE\ncat <<F\nhi", "E", "E\ntouch RAN\nhi\n")
	wantOutput(t, "sh,-c,"+unparsed+`printf '[%s]' {} z`, "", "[][z]")
	wantOutput(t, `sh,-c,x="{}"; `+unparsed+`echo 'a' "$x" 'b'`, "c", "a c b\n")

	for _, script := range []string{"echo $(({}))", "echo $[{}]", "echo '{}'", `echo \{}`, "cat <<'E'\n{}\nE", "x={}"} {
		if argv, err := scriptArgvFor("sh", unparsed+script, "PATH=7"); !errors.As(err, new(*UsageError)) {
			t.Errorf("%s became %q, %v", script, argv, err)
		}
	}
}

func TestScriptCheck_LimitsItsWork(t *testing.T) {
	_, err := scriptArgvFor("sh", "true {} || "+strings.Repeat("ssh h ", 40)+"true", "a b")
	if err == nil || !strings.Contains(err.Error(), "nested") {
		t.Errorf("got %v", err)
	}
}

// A builtin that our list lacks would be taken for an external program, and be accepted with any argument.
func TestScriptCheck_KnowsEveryBuiltinOfBash(t *testing.T) {
	builtins, err := exec.Command("bash", "-c", "compgen -b").Output()
	if err != nil {
		t.Skip(err)
	}
	safe := strings.Fields(": true false echo cd pwd type umask exit return shift break continue ulimit kill")
	for _, name := range strings.Fields(string(builtins)) {
		if _, err := scriptArgvFor("bash", name+" {} {}", "a b"); (err == nil) != slices.Contains(safe, name) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// scriptGrammar lists the expansions of each symbol for generateScript: ¶ is a statement, § a word, ¢ a command's name
// and ¥ a variable's name. It mixes safe and unsafe syntax, but has nothing that could loop or damage the machine.
var scriptGrammar = map[rune][]string{
	'¶': {
		"¢ §", "¢ § §", "¢ § § §", "¥=§", "¥=§ ¢ §", "¶; ¶", "¶\n¶", "¶ | ¶", "¶ && ¶", "(¶)", "{ ¶; }", "if ¶; then ¶; fi", "! ¶",
		"for ¥ in §; do ¶; done", "case § in §) ¶;; esac", "[ § ]", "[ § § ]", "[ § § § ]", "[ § = § -a § § ]", "[[ § ]]", "[[ § § ]]",
		"[[ § § § ]]", "((§))", "¶ >§", "¶ >&§", "¶ <&§", "¶ &>f §", "¶ <<<§", "cat <<E\n§\nE\n:", "echo § >f; ¶", "¥=(§)", "¥[§]=§",
		"¢ ¥=§", "¢ § ¥=§", "read -r ¥ <f", "trap '¶' EXIT", "sh -c '¶' sh §", "bash -c '¶' sh §", "set -x; ¶", ": # §\n¶", "§ §",
	},
	'§': {
		`"$x"`, "{}", "$x", `"{}"`, "'{}'", "x", "1", "§§", `"§"`, "'§'", "$'§'", "$(¶)", "`¶`", "<(¶)", "$(cat f)", "$((§))", "$[§]", "*",
		"${¥}", "$¥", "${¥:-§}", "${¥:=§}", "${x#§}", "${x/§/§}", "${x:§}", "${x[§]}", "$x[§]", "$x:F:§:h", "${!x}", "${#x}", "${x@P}",
		"${(e)x}", "$~x", `"$@"`, "$1", "$_", "{§,§}", `\§`, "\\\n§", "-v", "-t", "-n", "-f", "-i", "-a", "-p", "--", "-eq", "=", "=~",
		"!", "%s", "%d", "%n", "'%*s'", "'x[x]'", "¥",
	},
	'¢': strings.Split("echo,printf,test,cat,:,cd,read,unset,export,local,readonly,declare,typeset,set,shift,exit,return,break,wait,"+
		"umask,ulimit,type,let,eval :,.,trap,alias,compgen -W,getopts,mapfile,print,integer,command ¢,builtin ¢,exec ¢,env ¢,nice ¢,"+
		"xargs ¢,time ¢,noglob ¢,sh,bash", ","),
	'¥': strings.Fields("x y X REPLY IFS PS4 RANDOM OPTIND SECONDS COLUMNS BASH_ENV ENV PIPESTATUS status path argv _"),
}

// generateScript returns a script in which each of the choices has selected one expansion. After the last choice, it
// takes the first expansion, which always ends the recursion.
func generateScript(choices string) string {
	var expand func(template string) string
	expand = func(template string) string {
		var text strings.Builder
		for _, c := range template {
			expansions, isSymbol := scriptGrammar[c]
			switch {
			case !isSymbol:
				text.WriteRune(c)
			case choices == "":
				text.WriteString(expand(expansions[0]))
			default:
				chosen := expansions[int(choices[0])%len(expansions)]
				choices = choices[1:]
				text.WriteString(expand(chosen))
			}
		}
		return text.String()
	}
	return expand("x={}; ¶")
}

// wantCanaryNeverRuns runs a script with each value that it accepts, out of the hostile values and one more.
func (dir canaryFolder) wantCanaryNeverRuns(t *testing.T, shell, script, extra string) {
	values := slices.Clone(hostileValues)
	// A plain value may run, and a slash would let a redirection leave the folder.
	if strings.ContainsFunc(extra, needsShellQuoting) && !strings.Contains(extra, "/") {
		values = append(values, extra)
	}
	for _, value := range values {
		if argv, err := scriptArgvFor(shell, script, value); err == nil && dir.runsCanary(t, argv) {
			t.Fatalf("%s ran %q in %q", shell, value, script)
		}
	}
}

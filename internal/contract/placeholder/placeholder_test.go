package placeholder

import (
	"os/exec"
	"strings"
	"testing"
)

func expandArgv(argv []string, shell bool, names ColumnNames, v Values) ([]string, error) {
	if shell {
		argv = []string{"/bin/sh", "-c", argv[0]}
	}
	c, err := ParseWithImplicitItem(argv, shell, names)
	if err != nil {
		return nil, err
	}
	return c.Argv(v)
}

func TestArgv_SubstitutesPlaceholders(t *testing.T) {
	one := func(value string) Values { return Values{WholeItem: []string{value}, ItemNumber: 7} }
	row := Values{WholeItem: []string{"a b", "d/{}.x"}, Columns: []string{"a b", "d/{}.x"}}
	const all = "{} {.} {/} {//} {/.}"
	for _, test := range []struct {
		line   string
		values Values
		want   string
	}{
		{all + " {#}", one("a/b.c/d.tar.gz"), "a/b.c/d.tar.gz|a/b.c/d.tar|d.tar.gz|a/b.c|d.tar|7"},
		{all, one("http://a.org/b"), "http://a.org/b|http://a.org/b|b|http://a.org|b"},
		{all, one("/.rc"), "/.rc|/|.rc|/|"},
		{all, one("-rf"), "-rf|-rf|-rf|.|-rf"},
		{all + " x/{/} x_{/} if={}", Values{WholeItem: []string{"-d/-f.x"}, IsFilePath: true}, "./-d/-f.x|./-d/-f|./-f.x|./-d|./-f|x/-f.x|x_-f.x|if=./-d/-f.x"},
		{"-v", row, "-v|a b|d/{}.x"},
		{"{2} {name} {file/.} <{}>", row, "d/{}.x|a b|{}|<a b d/{}.x>"},
		{"{1} {0} {3} {print} ${1} ${name} ${#} {{}} {{name}} {{other}} {a:{1}}", row, "a b|{0}|{3}|{print}|${1}|${name}|${#}|{}|{name}|{other}|{a:a b}"},
	} {
		argv, err := expandArgv(strings.Fields("p "+test.line), false, ColumnNames{"name", "file"}[:len(test.values.Columns)], test.values)
		if got := strings.Join(argv, "|"); err != nil || got != "p|"+test.want {
			t.Errorf("%s: got %s, %v", test.line, got, err)
		}
	}
}

func TestInjection_ValuesAreNeverPartOfScriptText(t *testing.T) {
	const value = "a  b;$(echo x) `echo y` '\" \\ * $HOME\nEOF\n#"
	for script, want := range map[string]string{
		`printf '[%s]'`: "[V]",
		`printf '[%s]' {} "{}" '{}' x{}y "it's {}" '"{}' \'{}`: `[V][V][V][xVy][it's V]["V]['V]`,
		`printf '[%s]' "$(printf %s '{}' {} "{}")" "\{}" $#`:   `[VVV][\V][0]`,
		"printf '[%s]' \"`printf %s {} '{}'`\"":                "[VV]",
		`f() { printf '[%s]' {} ${1}; }; f x`:                  "[V][x]",
		"# don't\nA={} printenv A":                             "V\n",
		"A={} printenv A":                                      "V\n",
		"cat <<EOF\n'{}\nEOF\nprintf %s '{}'":                  "'V\nV",
		`printf '[%s]' $(({#} << 1)) ${none:-{}}`:              "[14][V]",
	} {
		values := Values{WholeItem: []string{value}, ItemNumber: 7}
		argv, err := expandArgv([]string{script}, true, nil, values)
		if err != nil {
			t.Fatalf("%s: %v", script, err)
		}
		c, _ := ParseWithImplicitItem([]string{"sh", "-c", script}, true, nil)
		line, _ := c.FormatCommandLine(values)
		// Skip the dry run's line for backquotes and here-documents. Pasted into the script, the value would end
		// such a construct.
		hasNoSpelling := strings.Contains(script, "`") || strings.Contains(script, "<<EOF")
		if got, _ := exec.Command("sh", "-c", line).Output(); !hasNoSpelling && string(got) != strings.ReplaceAll(want, "V", value) {
			t.Errorf("the dry run's line %s gives %q", line, got)
		}
		for _, shell := range []string{"/bin/sh", "bash"} {
			if _, err := exec.LookPath(shell); err != nil {
				continue
			}
			got, err := exec.Command(shell, argv[1:]...).CombinedOutput()
			if err != nil || string(got) != strings.ReplaceAll(want, "V", value) {
				t.Errorf("%s: %s: got %q, %v", shell, script, got, err)
			}
		}
	}
}

func TestArgv_RejectsInvalidCommandsAndValues(t *testing.T) {
	v := Values{WholeItem: []string{"a[$(x)]"}, Columns: []string{"\x00"}}
	for _, first := range []string{"{}", "./{name}", "{{}}"} {
		if _, err := expandArgv([]string{first, "x"}, false, ColumnNames{"name"}, v); err != ErrPlaceholderAsProgram {
			t.Errorf("%s: %v", first, err)
		}
	}
	for script, want := range map[string]string{
		"{}": "first word", ` "./{1}" x`: "first word", "A=1 {}": "first word", "a;": "no place", "a |\n": "no place", "a # b": "no place",
		"a; B=1": "no place", "echo $(( (1) + {} ))": "integer", "cat <<'E'\n{}\nE": "here-document", "a {name}": "NUL",
		"+a": "as an option", "-{}": "as an option", "--a={}": "as an option",
	} {
		if _, err := expandArgv([]string{script}, true, ColumnNames{"name"}, v); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", script, err)
		}
	}
}

// shellSyntaxOf removes the characters that a plain value may have, because such a value becomes part of a script that
// doesn't parse.
func shellSyntaxOf(script string) string {
	return strings.Join(strings.FieldsFunc(script, func(c rune) bool { return !needsShellQuoting(c) }), "")
}

// FuzzCommand uses its text twice: as a script that is only parsed, and as the choices that generate a script for a real
// shell to run.
func FuzzCommand(f *testing.F) {
	dir := newCanaryFolder(f)
	shells := installedShells()
	f.Add(`a '{}' "$(b {1/})" {{}} ${#} {${}} ${{}}`, "x;y")
	f.Fuzz(func(t *testing.T, text, value string) {
		if escaped := Escape(text); len(FindItemPlaceholders(escaped)) > 0 || Unescape(escaped) != text {
			t.Errorf("escaped as %q", escaped)
		}
		script := func(value string) ([]string, error) {
			return expandArgv([]string{text}, true, ColumnNames{"a"}, Values{WholeItem: []string{value}, Columns: []string{value}})
		}
		got, err := script(value)
		if want, other := script("1"); err == nil && other == nil && shellSyntaxOf(got[2]) != shellSyntaxOf(want[2]) {
			t.Errorf("the script depends on the value: %q", got[2])
		}
		_ = ItemSchema{}.CheckCommand(text)
		CheckPipelines([]string{"sh", "-c", text}, true, nil)
		for _, program := range []string{"sed", "awk", "perl -e", "python -c"} {
			_, _ = expandArgv(append(strings.Fields(program), text), false, nil, Values{WholeItem: []string{value}})
		}

		dir.wantCanaryNeverRuns(t, shells[(len(text)+len(value))%len(shells)], generateScript(text[:min(len(text), 40)]), value)
	})
}

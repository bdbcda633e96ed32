package placeholder

import (
	"fmt"
	"path"
	"strings"
	"testing"
)

func TestExpandOutputName(t *testing.T) {
	for _, test := range []struct{ pattern, dir, file, want string }{
		{"{stem}.txt", "", "a.html", "a.txt"},
		{"{stem}.txt", "", "a.tar.gz", "a.txt"},
		{"{stem}.{ext}", "", "log.2026.csv.zst", "log.2026.csv"},
		{"{stem}.{ext}", "", "README", "README"},
		{"{stem}.{ext}", "", "notes.gz", "notes"},
		{"{stem}-{ext}", "", "README", "README-"},
		{"{stem}.txt", "", ".profile", ".profile.txt"},
		{"{stem}.txt", "", ".gz", ".gz.txt"},
		{"{name}.txt", "x", "a.csv.gz", "a.csv.gz.txt"},
		{"{dir}/{stem}.txt", "", "a.html", "a.txt"},
		{"{dir}/{stem}.txt", "x/y", "a.html", "x/y/a.txt"},
		{"text/{dir}/{stem}.txt", "", "a.html", "text/a.txt"},
		{"{dir}/{stem}", "{name}", "{ext}.c", "{name}/{ext}"},
		{"{.}-{#}-{/.}{{x}}", "x", "a.b", "in/x/a-7-a{x}"},
		{"{name}", "", "-rf", "-rf"},
	} {
		file := Values{WholeItem: []string{path.Join("in", test.dir, test.file)}, IsFilePath: true, Dir: test.dir, ItemNumber: 7}
		if got := ColumnNames(nil).ExpandOutputName(test.pattern, file); got != test.want {
			t.Errorf("%s of %s in %q: got %s, want %s", test.pattern, test.file, test.dir, got, test.want)
		}
	}
	url := []string{"https://a.org/b/c.html?d=e/f"}
	if got := (ColumnNames{"line"}).ExpandOutputName("{dir}/{stem}.txt", Values{WholeItem: url, Columns: url}); got != "a.org/b/c.txt" {
		t.Errorf("a URL gives %s", got)
	}
}

func TestCheckCommand_RejectsUnknownOrAmbiguousBraces(t *testing.T) {
	const unknown, ambiguous = "no placeholder", "ambiguous"
	for _, test := range []struct{ columns, line, want string }{
		{"", `mv {} done/{name} "{dir}/{stem}.{ext}" {%} {out.}`, ""},
		{"", `mv {} done/{nmae}`, unknown},
		{"", `mv {} "{nmae}"`, unknown},
		{"", `mv {} 'done/{nmae}'`, unknown},
		{"", `mv {} done/'{nmae}'`, unknown},
		{"", `mv {} {wildcards.sample}`, unknown},
		{"", `mv {} {output[0]:q}`, unknown},
		{"", `mv {} {stem:03}`, unknown},
		{"", `mv {} {stem/}`, unknown},
		{"", `env sh -c 'mv {} {nmae}'`, unknown},
		{"", `echo "it's" {x} "it's"`, unknown},
		{"", `echo {= s/a/b/ =}`, unknown},
		{"", `sh -c 'sort {} > {out}'`, ""},
		{"", `sh -c "jq '{id}' {}"`, ""},
		{"", `echo ${HOME} %{name} {{word}} {a,b} {1..3} "$(jq '{id}' a/b)" # {x}`, ""},
		{"", `awk '{n}' | awk '/a/{print}' | sed -E 's/[0-9]{3}//'`, ""},
		{"", `jq '{name}'`, ambiguous},
		{"", `jq '{{name}}'`, ""},
		{"", `cp {} '{out}'`, ambiguous},
		{"line", `echo {1} + {2}`, unknown},
		{"id name", `echo '{name}' {2/}`, ""},
		{"id title", `echo {name}`, unknown},
	} {
		err := ItemSchema{Columns: strings.Fields(test.columns)}.CheckCommand(test.line)
		if (err == nil) != (test.want == "") || !strings.Contains(fmt.Sprint(err), test.want) {
			t.Errorf("%s: got %v, want %q", test.line, err, test.want)
		}
	}
}

func TestOutputTarget_IncludesFollowingExtension(t *testing.T) {
	for line, want := range map[string]string{
		"p {out}":                    "{ false } p O in",
		"p {} --to={out}.tar.gz":     "{.tar.gz false .tar.gz} p in --to=O.tar.gz",
		"p {} {out}.tmp {out}":       "{ false } p in O.tmp O",
		"p {} {out}.bam {out}.bam.x": "{.bam false .bam} p in O.bam O.bam.x",
		"p {} {out}/%d.png":          "{ true .png} p in O/%d.png",
	} {
		c, err := ParseWithImplicitItem(strings.Fields(line), false, nil)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := c.FormatCommandLine(Values{WholeItem: []string{"in"}, OutputPath: "O" + c.OutputTarget.Extension}); err != nil || fmt.Sprint(*c.OutputTarget, " ", got) != want {
			t.Errorf("%s: got %v %s, %v", line, *c.OutputTarget, got, err)
		}
	}
	if _, err := ParseWithImplicitItem(strings.Fields("p {out}.a {out}.b"), false, nil); err == nil {
		t.Error("two outputs are accepted")
	}
}

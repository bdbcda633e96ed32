package settings

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// testSettings has a setting of every kind.
type testSettings struct {
	listen  string
	level   string
	keep    time.Duration
	memory  int64
	slots   int
	open    bool
	join    []string
	labels  map[string]string
	private string // a flag that is not a setting
}

// newTestCommand returns a subcommand named worker. It inherits the setting --log from its root.
func newTestCommand(t *testing.T) (*cobra.Command, *testSettings) {
	t.Helper()
	o := &testSettings{listen: "here:1", level: "warn", keep: time.Hour, join: []string{"first:1"}}
	root := &cobra.Command{Use: "root"}
	Flags{root.PersistentFlags()}.AddChoice(&o.level, "log", "", "the level", "warn", "info")
	cmd := &cobra.Command{Use: "worker", RunE: func(*cobra.Command, []string) error { return nil }}
	f := Flags{cmd.Flags()}
	f.AddString(&o.listen, "listen", "host:port", "", "where")
	f.AddDuration(&o.keep, "keep-for", "", time.Second, "how long")
	f.AddByteSize(&o.memory, "max-memory", "what is free", 1<<20, "how much")
	f.AddInt(&o.slots, "slots", "all cores", 1, "how many")
	f.AddBool(&o.open, "insecure", "let in")
	f.AddList(&o.join, "join", "host:port", "", "whom")
	f.AddMap(&o.labels, "label", "name=value", "what", func(name, _ string) error {
		if name == "bad" {
			return errors.New("no such label")
		}
		return nil
	})
	f.StringVar(&o.private, "private", "", "not a setting")
	root.AddCommand(cmd)
	return cmd, o
}

// fakeLookupEnv returns a replacement for os.LookupEnv that has the given NAME=VALUE pairs.
func fakeLookupEnv(vars ...string) func(string) (string, bool) {
	return func(name string) (string, bool) {
		for _, pair := range vars {
			if key, v, _ := strings.Cut(pair, "="); key == name {
				return v, true
			}
		}
		return "", false
	}
}

func writeConfigFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "config.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// parseConfigText parses text as a config file, and checks it against a throwaway command.
func parseConfigText(t *testing.T, text string) (*ConfigFile, error) {
	t.Helper()
	cmd, _ := newTestCommand(t)
	return ReadConfigFile(writeConfigFile(t, text), []*cobra.Command{cmd})
}

// TestResolve_AppliesSourcePrecedence checks which source wins, for every combination of sources and every kind of
// setting.
func TestResolve_AppliesSourcePrecedence(t *testing.T) {
	for _, s := range []struct{ name, flag, env, section, top, byDefault string }{
		{"listen", "f:1", "e:1", "s:1", "t:1", "here:1"},
		{"keep-for", "4s", "3s", "2s", "1m", "1h"},
		{"max-memory", "4GiB", "3GiB", "2GiB", "1GiB", "what is free"},
		{"slots", "4", "3", "2", "1", "all cores"},
		{"join", "f:1,f:2", "e:1,e:2", "s:1,s:2", "t:1,t:2", "first:1"},
		{"label", "a=f", "a=e", "a=s", "a=t", ""},
	} {
		for mask := range 16 {
			cmd, _ := newTestCommand(t)
			want, origin := s.byDefault, FromDefault
			text := ""
			if mask&1 != 0 {
				text += s.name + ": " + s.top + "\n"
				want, origin = s.top, FromFile
			}
			if mask&2 != 0 {
				text += "worker:\n  " + s.name + ": " + s.section + "\n"
				want, origin = s.section, FromFile
			}
			var vars []string
			if mask&4 != 0 {
				vars = append(vars, EnvVarName(s.name)+"="+s.env)
				want, origin = s.env, FromEnvironment
			}
			if mask&8 != 0 {
				if err := cmd.Flags().Parse([]string{"--" + s.name, s.flag}); err != nil {
					t.Fatal(err)
				}
				want, origin = s.flag, FromFlag
			}
			file, err := parseConfigText(t, text)
			if err != nil {
				t.Fatal(err)
			}
			all, err := Resolve(cmd, fakeLookupEnv(vars...), file)
			if err != nil {
				t.Fatal(err)
			}
			got := all[slices.IndexFunc(all, func(x Setting) bool { return x.Name == s.name })]
			if got.Value != want || got.Origin != origin {
				t.Errorf("%s with sources %04b is %q from %s, want %q from %s", s.name, mask, got.Value, got.Origin, want, origin)
			}
		}
	}
}

func TestResolve_SetsBoundVariables(t *testing.T) {
	cmd, o := newTestCommand(t)
	file, err := parseConfigText(t, `
log: info            # for all commands
slots: 2             # overridden below
worker:
  slots: 3
  join: ["a:1", 'b:2']
  label: {gpu: true, "odd,name": x}
  max-memory: 1.5GB
  insecure: true
`)
	if err != nil {
		t.Fatal(err)
	}
	all, err := Resolve(cmd, fakeLookupEnv("MILLRACE_KEEP_FOR=90s", "MILLRACE_PRIVATE=no", "MILLRACE_SLOTS="), file)
	if err != nil {
		t.Fatal(err)
	}
	if o.level != "info" || o.slots != 3 || !o.open || o.memory != 1_500_000_000 || o.keep != 90*time.Second || o.private != "" {
		t.Errorf("%+v", o)
	}
	if !slices.Equal(o.join, []string{"a:1", "b:2"}) || o.labels["gpu"] != "true" || o.labels["odd,name"] != "x" {
		t.Errorf("%v %v", o.join, o.labels)
	}
	for _, s := range all {
		if s.Name == "slots" && s.Where != file.Path+":5" {
			t.Errorf("slots has the position %s, want line 5", s.Where)
		}
	}
}

func TestReadConfigFile_KeepsSpellingOfValues(t *testing.T) {
	cmd, o := newTestCommand(t)
	file, err := parseConfigText(t, "%YAML 1.2\n---\n'join': [007, 1.10, 0x1F, True, 'it''s', \"a\\tb\"]\nlisten: |-\n  h:1\n")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Resolve(cmd, fakeLookupEnv(), file); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(o.join, []string{"007", "1.10", "0x1F", "True", "it's", "a\tb"}) || o.listen != "h:1" {
		t.Errorf("join is %q, and listen is %q", o.join, o.listen)
	}
}

func TestReadConfigFile_ReportsAllErrors(t *testing.T) {
	_, err := parseConfigText(t, `slot: 3
worker:
  slots: many
  keep-for: 1ms
  max-memory: 1kB
  listen: [a, b]
  private: x
  label: {bad: 1}
slots: {a: {b: c}}
`)
	var faults jobspec.Faults
	if !errors.As(err, &faults) {
		t.Fatal(err)
	}
	for i, want := range []string{
		`:1:1: slot is not a setting: did you mean "slots"?`,
		`:3:3: worker.slots can't be used: "many" is not a whole number, 1 or more`,
		`:4:3: worker.keep-for can't be used: 1ms is too short: use at least 1s`,
		`:5:3: worker.max-memory can't be used: 1kB is too small: use at least 1MiB`,
		`:6:3: worker.listen can't be used: expected one value, not a list`,
		`:7:3: worker.private is not a setting`,
		`:8:3: worker.label can't be used: no such label`,
		`:9:1: slots has an invalid value`,
	} {
		if i >= len(faults) || !strings.Contains(faults[i].String(), want) {
			t.Errorf("%q is missing or out of order:\n%v", want, err)
		}
	}
}

func TestReadConfigFile_AcceptsEmptyAndRejectsMalformed(t *testing.T) {
	for text, want := range map[string]string{
		"": "", "# nothing\n": "", "---\n": "",
		"slots": "has no fields", "- slots": "has no fields", "slots: 1\nslots: 2": "appears twice",
		"slots: [": "can't be read as YAML", "worker: 3": "worker has no fields",
		"listen:": "has an invalid value",
	} {
		_, err := parseConfigText(t, text)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", text, err, want)
		}
	}
	cmd, _ := newTestCommand(t)
	if _, err := ReadConfigFile(filepath.Join(t.TempDir(), "none.yaml"), []*cobra.Command{cmd}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
	if _, err := parseConfigText(t, "#"+strings.Repeat("x", MaxConfigFileBytes)); err == nil {
		t.Error("no error for a file that is too large")
	}
}

func TestResolve_ErrorsNameEnvironmentVariable(t *testing.T) {
	cmd, _ := newTestCommand(t)
	_, err := Resolve(cmd, fakeLookupEnv("MILLRACE_SLOTS=0", `MILLRACE_JOIN=a"b`), nil)
	if err == nil || !strings.Contains(err.Error(), "MILLRACE_SLOTS: ") || !strings.Contains(err.Error(), "MILLRACE_JOIN: ") {
		t.Errorf("%v", err)
	}
}

func TestListSettings_AcceptRepeatedFlagsAndCommas(t *testing.T) {
	cmd, o := newTestCommand(t)
	err := cmd.Flags().Parse([]string{"--join", "a:1,b:2", "--join", `"c,d"`, "--label", "x=1", "--label", "y=2,z=3"})
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(o.join, []string{"a:1", "b:2", "c,d"}) || o.labels["x"] != "1" || o.labels["z"] != "3" || o.labels["y"] != "2" {
		t.Errorf("%q %v", o.join, o.labels)
	}
	if err := cmd.Flags().Parse([]string{"--label", "x=4"}); err == nil || !strings.Contains(err.Error(), "x is given twice") {
		t.Errorf("one label with two values: %v", err)
	}
	if got := cmd.Flags().Lookup("join").Value.String(); got != `a:1,b:2,"c,d"` {
		t.Errorf("shown as %s", got)
	}
}

func TestFindConfigFile(t *testing.T) {
	home := t.TempDir()
	lookup := fakeLookupEnv("HOME="+home, "XDG_CONFIG_HOME="+filepath.Join(home, "xdg"))
	if got := ConfigSearchPaths(lookup)[0]; got != filepath.Join(home, "xdg", "millrace", "config.yaml") {
		t.Errorf("the first search path is %s", got)
	}
	if got := ConfigSearchPaths(fakeLookupEnv("HOME=" + home))[0]; got != filepath.Join(home, ".config", "millrace", "config.yaml") {
		t.Errorf("the first search path is %s", got)
	}
	if got := FindConfigFile("named.yaml", lookup); got != "named.yaml" {
		t.Errorf("got the path %s", got)
	}
	there := ConfigSearchPaths(lookup)[0]
	if err := os.MkdirAll(filepath.Dir(there), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(there, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := FindConfigFile("", lookup); got != there {
		t.Errorf("got the path %s", got)
	}
}

func FuzzFile(f *testing.F) {
	f.Add("slots: 1\nworker: {join: [a, b], label: {x: y}}\n")
	f.Add("&a x: *a\n? y\n")
	f.Fuzz(func(t *testing.T, text string) {
		file, err := parseConfigText(t, text)
		if (file == nil) == (err == nil) {
			t.Errorf("%v and %v", file, err)
		}
	})
}

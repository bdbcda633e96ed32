//go:build linux && cgo

package sequences

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/tests/awkward"
	"github.com/millrace/millrace/internal/tests/must"
)

// user has the commands and the environment of a story's user.
type user struct {
	code                          code
	key                           string
	hasStore, uploads, overwrites bool
	hasStarted                    bool

	limits          map[string]string // the values of the limit flags, by flag name
	unsent          map[string]string // the changed limits that may not have reached the job yet
	version, ticket int               // the version of the code, and the value of an environment variable

	workDir, zone, firstZone, host string
}

// code is one kind of user code, such as a script or a Python function, that calls the test service for each
// record.
type code struct {
	name, file  string
	moreColumns string // SQL for the columns after id and answer
	args        func(*story) []string
}

const (
	storyColumns = "id BIGINT, answer BIGINT"
	zoneColumn   = ", hour(to_timestamp(0)) AS h"
)

var codes = []code{
	{"a script", "call.sh", "", func(s *story) []string {
		return []string{"--command=" + s.script(), "--each-line", "--command-output=json", "--columns=" + storyColumns}
	}},
	{"a function", "call.py", "", func(s *story) []string {
		return []string{"--python=" + s.spell("call.py") + ":call", "--columns=" + storyColumns}
	}},
	{"a script and a query", "call.sh", zoneColumn, func(s *story) []string {
		writeFile(filepath.Join(s.dir, "job.yaml"), fmt.Sprintf(
			"source: {files: [none]}\nstages: [{command: %q, command_options: {each_line: true, output_format: json}, columns: %q}, {sql: %q}]",
			s.script(), storyColumns, "SELECT id, answer"+zoneColumn+" FROM input"))
		return []string{s.spell("job.yaml")}
	}},
}

// script returns the job's command. It always spells the path the same way, because commands are compared as text
// and another spelling would make a different job.
func (s *story) script() string {
	if s.uploads {
		return "./call.sh {}"
	}
	return filepath.Join(s.dir, "call.sh") + " {}"
}

// limitValues has the values that a story may give to flags. None of them makes the job fail.
var limitValues = map[string][]string{
	"concurrency": {"1", "2", "3"},
	"retries":     {"0", "1"},
	"max-bad":     {"5", "8", "90%"},
	"timeout":     {"10m", "1h"},
	"rate":        {"1000/s", "50000/m"},
}

func (s *story) drawUser() {
	s.user = user{
		code: pick(s.T, codes[0], codes[0], codes[1], codes[2]), limits: map[string]string{}, unsent: map[string]string{},
		workDir: s.dir, zone: awkward.Zone, firstZone: awkward.Zone, host: "first",
	}
	s.hasStore, s.uploads = s.isLocal && chance(s.T, 30), !s.isLocal && chance(s.T, 30)
	if chance(s.T, 60) {
		s.key = "key of " + filepath.Base(s.dir)
	}
	s.renewTicket()
	s.setLimit("concurrency", pick(s.T, limitValues["concurrency"]...))
	s.changeLimits()
}

func (s *story) setLimit(flag, value string) { s.limits[flag], s.unsent[flag] = value, value }

func (s *story) changeLimits() {
	for _, flag := range slices.Sorted(maps.Keys(limitValues)) {
		if chance(s.T, 35) {
			s.setLimit(flag, pick(s.T, limitValues[flag]...))
		}
	}
}

func (s *story) renewTicket() {
	s.ticket++
	s.setLimit("env", fmt.Sprint("TICKET=", s.ticket))
}

func (s *story) editCode() {
	s.version++
	s.Logf("the code has version %d", s.version)
	fill := strings.NewReplacer("PORT_FILE", s.portFile(), "VERSION", fmt.Sprint(s.version))
	text := fill.Replace(string(must.Get(os.ReadFile("testdata/" + s.code.file))))
	must.Do(os.WriteFile(filepath.Join(s.dir, s.code.file), []byte(text), 0o755))
}

// changes lists what may differ from one command to the next, besides the spelling of paths.
var changes = []func(*story){
	(*story).changeLimits,
	(*story).renewTicket,
	(*story).editCode,
	func(s *story) { s.workDir = filepath.Join(s.dir, pick(s.T, ".", "elsewhere", "link")) },
	func(s *story) { s.zone = pick(s.T, "UTC", "Asia/Kathmandu") },
	func(s *story) { s.host = pick(s.T, "second", "third") },
}

func (s *story) changeSurroundings() {
	for _, change := range changes {
		if chance(s.T, 40) {
			change(s)
		}
	}
}

// spell returns a path for a file in the story's directory, picked at random from equivalent spellings.
func (s *story) spell(name string) string {
	relative := must.Get(filepath.Rel(must.Get(filepath.EvalSymlinks(s.workDir)), s.dir)) + "/"
	folder := pick(s.T, strings.TrimPrefix(relative, "./"), relative, s.dir+"/", relative+"link/", relative+"elsewhere/../")
	if !s.isLocal && strings.Contains(folder, "..") { // avoid "..", because a cluster's worker refuses such a path
		folder = s.dir + "/link/"
	}
	return folder + name
}

// nextCommand picks a random command that starts or continues the job. It returns a label for the test's
// statistics, and the command's arguments.
func (s *story) nextCommand() (name string, args []string) {
	switch {
	case !s.hasStarted:
		s.hasStarted = true
		return "start", s.wholeCommand("in.txt")
	case s.id == "", chance(s.T, 25):
		s.workDir = filepath.Join(s.dir, pick(s.T, ".", "link"))
		return "retry", slices.Concat([]string{"retry"}, s.storeFlag(), flagsOf(s.unsent))
	}
	return s.commandWithID()
}

// commandWithID draws a command that names the job by its ID or key.
func (s *story) commandWithID() (name string, args []string) {
	if s.key != "" && chance(s.T, 75) {
		return "repeat", s.wholeCommand("in.txt")
	}
	return "retry ID", slices.Concat([]string{"retry", s.id}, s.storeFlag(), flagsOf(s.unsent))
}

func (s *story) wholeCommand(input string) []string {
	flags := append(flagsOf(s.limits), "--batch=1", "--format=lines")
	if s.key != "" {
		flags = append(flags, "--key="+s.key)
	}
	if s.uploads {
		s.workDir, flags = s.dir, append(flags, "--upload")
	}
	return slices.Concat(s.verb(), s.code.args(s), []string{s.spell(input)}, s.outputFlags(), flags)
}

func (s *story) verb() []string {
	if s.isLocal {
		return append([]string{"run"}, s.storeFlag()...)
	}
	return []string{"submit", "--wait"}
}

func (s *story) storeFlag() []string {
	if !s.hasStore {
		return nil
	}
	return []string{"--store=" + s.spell("store")}
}

func (s *story) outputFlags() []string {
	flags := map[target][]string{
		toFile:   {"-o", s.spell(lake + "/out.json")},
		toFolder: {"-o", s.spell(lake + "/out/"), "--output-format=json"},
		toTable:  {"-o", s.table.output()},
	}[s.to]
	switch {
	case s.overwrites:
		return append(flags, "--overwrite")
	case s.to != toFile:
		return append(flags, "--append")
	}
	return flags
}

func flagsOf(values map[string]string) (flags []string) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		flags = append(flags, "--"+name+"="+values[name])
	}
	return flags
}

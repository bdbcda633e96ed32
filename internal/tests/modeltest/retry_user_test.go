//go:build linux && cgo

package modeltest

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// This file generates the commands of a retry sequence. Between two commands, the simulated user changes things that
// must not affect the job's identity: limits, the code, the working directory, the spelling of paths, the time zone and
// the host name. Millrace must still recognize the job and continue it.

// simulatedUser has the commands and the environment of a retry sequence's user.
type simulatedUser struct {
	code                                             userCode
	jobKey                                           string
	usesStoreFlag, usesUploadFlag, usesOverwriteFlag bool
	hasStartedJob                                    bool

	limitFlags            map[string]string // the values of the limit flags, by flag name
	unsentLimitFlags      map[string]string // the changed limits that may not have reached the job yet
	codeVersion, envToken int               // the version of the code, and the value of an environment variable

	workDir, timeZone, initialTimeZone, hostname string
}

// userCode is one kind of user code, such as a script or a Python function, that calls fakeService for each record.
type userCode struct {
	name, file      string
	extraColumnsSQL string // SQL for the columns after id and answer
	commandArgs     func(*retrySequence) []string
}

const (
	retryOutputColumns = "id BIGINT, answer BIGINT"
	timeZoneColumnSQL  = ", hour(to_timestamp(0)) AS h"
)

var userCodeVariants = []userCode{
	{"a script", "call.sh", "", func(s *retrySequence) []string {
		return []string{"--command=" + s.scriptCommand(), "--each-line", "--command-output=json", "--columns=" + retryOutputColumns}
	}},
	{"a function", "call.py", "", func(s *retrySequence) []string {
		return []string{"--python=" + s.randomPathSpelling("call.py") + ":call", "--columns=" + retryOutputColumns}
	}},
	{"a script and a query", "call.sh", timeZoneColumnSQL, func(s *retrySequence) []string {
		writeFile(filepath.Join(s.dir, "job.yaml"), fmt.Sprintf(
			"source: {files: [none]}\nstages: [{command: %q, command_options: {each_line: true, output_format: json}, columns: %q}, {sql: %q}]",
			s.scriptCommand(), retryOutputColumns, "SELECT id, answer"+timeZoneColumnSQL+" FROM input"))
		return []string{s.randomPathSpelling("job.yaml")}
	}},
}

// scriptCommand returns the job's command. It always spells the path the same way, because commands are compared as
// text and another spelling would make a different job.
func (s *retrySequence) scriptCommand() string {
	if s.usesUploadFlag {
		return "./call.sh {}"
	}
	return filepath.Join(s.dir, "call.sh") + " {}"
}

// limitValuesByFlag has the values that a retry sequence may give to flags. None of them makes the job fail.
var limitValuesByFlag = map[string][]string{
	"concurrency": {"1", "2", "3"},
	"retries":     {"0", "1"},
	"max-bad":     {"5", "8", "90%"},
	"timeout":     {"10m", "1h"},
	"rate":        {"1000/s", "50000/m"},
}

func (s *retrySequence) randomizeUser() {
	s.simulatedUser = simulatedUser{
		code:       pickRandom(s.T, userCodeVariants[0], userCodeVariants[0], userCodeVariants[1], userCodeVariants[2]),
		limitFlags: map[string]string{}, unsentLimitFlags: map[string]string{},
		workDir: s.dir, timeZone: testenv.TimeZone, initialTimeZone: testenv.TimeZone, hostname: "first",
	}

	s.usesStoreFlag, s.usesUploadFlag = s.isLocal && percentChance(s.T, 30), !s.isLocal && percentChance(s.T, 30)
	if percentChance(s.T, 60) {
		s.jobKey = "key of " + filepath.Base(s.dir)
	}

	s.renewEnvToken()
	s.setLimitFlag("concurrency", pickRandom(s.T, limitValuesByFlag["concurrency"]...))
	s.randomizeLimitFlags()
}

func (s *retrySequence) setLimitFlag(flag, value string) {
	s.limitFlags[flag], s.unsentLimitFlags[flag] = value, value
}

func (s *retrySequence) randomizeLimitFlags() {
	for _, flag := range slices.Sorted(maps.Keys(limitValuesByFlag)) {
		if percentChance(s.T, 35) {
			s.setLimitFlag(flag, pickRandom(s.T, limitValuesByFlag[flag]...))
		}
	}
}

// renewEnvToken changes an environment variable that the job passes to its calls, like a renewed credential.
func (s *retrySequence) renewEnvToken() {
	s.envToken++
	s.setLimitFlag("env", fmt.Sprint("TICKET=", s.envToken))
}

// editCode writes a new version of the user's code, which reports its version with each call.
func (s *retrySequence) editCode() {
	s.codeVersion++
	s.Logf("the code has version %d", s.codeVersion)
	fill := strings.NewReplacer("PORT_FILE", s.portFile(), "VERSION", fmt.Sprint(s.codeVersion))
	text := fill.Replace(string(must.Get(os.ReadFile("testdata/" + s.code.file))))
	must.Do(os.WriteFile(filepath.Join(s.dir, s.code.file), []byte(text), 0o755))
}

// changesBetweenCommands lists what may differ from one command to the next, besides the spelling of paths.
var changesBetweenCommands = []func(*retrySequence){
	(*retrySequence).randomizeLimitFlags,
	(*retrySequence).renewEnvToken,
	(*retrySequence).editCode,
	func(s *retrySequence) { s.workDir = filepath.Join(s.dir, pickRandom(s.T, ".", "elsewhere", "link")) },
	func(s *retrySequence) { s.timeZone = pickRandom(s.T, "UTC", "Asia/Kathmandu") },
	func(s *retrySequence) { s.hostname = pickRandom(s.T, "second", "third") },
}

func (s *retrySequence) applyRandomChanges() {
	for _, change := range changesBetweenCommands {
		if percentChance(s.T, 40) {
			change(s)
		}
	}
}

// randomPathSpelling returns a path for a file in the sequence's directory, picked at random from equivalent spellings.
func (s *retrySequence) randomPathSpelling(name string) string {
	relative := must.Get(filepath.Rel(must.Get(filepath.EvalSymlinks(s.workDir)), s.dir)) + "/"
	folder := pickRandom(s.T, strings.TrimPrefix(relative, "./"), relative, s.dir+"/", relative+"link/", relative+"elsewhere/../")
	if !s.isLocal && strings.Contains(folder, "..") { // avoid "..", because a cluster's worker refuses such a path
		folder = s.dir + "/link/"
	}
	return folder + name
}

// nextCommand picks a random command that starts or continues the job. It returns a label for the test's
// statistics, and the command's arguments.
func (s *retrySequence) nextCommand() (name string, args []string) {
	switch {
	case !s.hasStartedJob:
		s.hasStartedJob = true
		return "start", s.fullJobCommand("in.txt")
	case s.jobID == "", percentChance(s.T, 25):
		s.workDir = filepath.Join(s.dir, pickRandom(s.T, ".", "link"))
		return "retry", slices.Concat([]string{"retry"}, s.storeFlag(), formatFlags(s.unsentLimitFlags))
	}
	return s.commandByIDOrKey()
}

// commandByIDOrKey draws a command that names the job by its ID or key.
func (s *retrySequence) commandByIDOrKey() (name string, args []string) {
	if s.jobKey != "" && percentChance(s.T, 75) {
		return "repeat", s.fullJobCommand("in.txt")
	}
	return "retry ID", slices.Concat([]string{"retry", s.jobID}, s.storeFlag(), formatFlags(s.unsentLimitFlags))
}

// fullJobCommand returns the command that defines the whole job, as opposed to a retry. With --upload, it also returns
// the user to the sequence's directory.
func (s *retrySequence) fullJobCommand(input string) []string {
	flags := append(formatFlags(s.limitFlags), "--batch=1", "--format=lines")
	if s.jobKey != "" {
		flags = append(flags, "--key="+s.jobKey)
	}
	if s.usesUploadFlag {
		s.workDir, flags = s.dir, append(flags, "--upload")
	}
	return slices.Concat(s.subcommandArgs(), s.code.commandArgs(s), []string{s.randomPathSpelling(input)}, s.outputFlags(), flags)
}

func (s *retrySequence) subcommandArgs() []string {
	if s.isLocal {
		return append([]string{"run"}, s.storeFlag()...)
	}
	return []string{"submit", "--wait"}
}

func (s *retrySequence) storeFlag() []string {
	if !s.usesStoreFlag {
		return nil
	}
	return []string{"--store=" + s.randomPathSpelling("store")}
}

func (s *retrySequence) outputFlags() []string {
	flags := map[outputKind][]string{
		fileOutput:   {"-o", s.randomPathSpelling(outputParentDir + "/out.json")},
		folderOutput: {"-o", s.randomPathSpelling(outputParentDir + "/out/"), "--output-format=json"},
		tableOutput:  {"-o", s.outputTable.outputLocation()},
	}[s.outputKind]
	switch {
	case s.usesOverwriteFlag:
		return append(flags, "--overwrite")
	case s.outputKind != fileOutput:
		return append(flags, "--append")
	}
	return flags
}

func formatFlags(values map[string]string) (flags []string) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		flags = append(flags, "--"+name+"="+values[name])
	}
	return flags
}

package runner

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
)

// A job doesn't declare the files that its programs need, so this file infers them from the command. For example,
// `python train.py --config=app.toml` needs train.py, the local modules that it imports, and app.toml. The command is
// split into every word that might be a path, and the words that name no existing file are never uploaded.

// stageFiles are the files that a stage's program or function needs. A file may be listed twice.
type stageFiles struct {
	// uploadPaths lists the files that go to other machines, with --upload or --ssh. It omits a command's absolute
	// paths and the programs on the PATH, which each machine must provide.
	uploadPaths []string
	// codePaths lists the programs, scripts and modules. Changes to these files matter when a job is continued.
	codePaths []string
}

// codeFiles returns the files whose content determines what a stage does.
func codeFiles(stage *pb.Stage) []string {
	return selectStageFiles(new(pyimports.FileSelector), stage, pythonPath()).codePaths
}

// selectStageFiles decides which files a stage needs: the files that its command or function names, and the local
// modules that these files import. It searches the given folders and the working directory for modules.
func selectStageFiles(selection *pyimports.FileSelector, stage *pb.Stage, folders []string) (files stageFiles) {
	if self, err := os.Executable(); err == nil && stage.GetFunction() != "" {
		return stageFiles{codePaths: []string{self}}
	}

	words := commandWords(stage)
	module, _, isPython := jobspec.ParsePythonReference(stage.GetPython())
	if isPython {
		words = []string{module}
	}
	folders = append(slices.Clip(folders), ".")
	scripts := interpreterScriptFiles(words, folders)

	for i, word := range slices.Concat(words, scripts) {
		if strings.Contains(word, variableMarker) {
			continue
		}
		if program, err := exec.LookPath(word); err == nil {
			files.codePaths = append(files.codePaths, program)
			if i == 0 && program != word && !isPython {
				// The program is on the PATH, so ignore a local file with the same name.
				continue
			}
		}

		isLocal := isPython || !filepath.IsAbs(word)
		findImports := pyimports.LocalImports
		if isLocal {
			findImports = selection.LocalImports
		}
		for _, path := range append(findImports(word, folders...), word) {
			if slices.Contains(scripts, path) || jobspec.HasScriptExtension(path) {
				files.codePaths = append(files.codePaths, path)
			}
			if info, err := os.Stat(path); isLocal && err == nil && info.Mode().IsRegular() {
				files.uploadPaths = append(files.uploadPaths, path)
			}
		}
	}
	return files
}

// warnOfOmittedPackageFiles reports the files of Python packages that the job doesn't send.
func (r *jobRun) warnOfOmittedPackageFiles(selection *pyimports.FileSelector) {
	for _, folder := range selection.Compiled {
		r.emitNoticef("the package %s contains compiled code, so it is not uploaded, and the workers use their own version: "+
			"install yours there if it differs", folder)
	}
	for _, omission := range selection.Omitted {
		files := strconv.Quote(omission.Paths[0])
		if more := len(omission.Paths) - 1; more > 0 {
			files += " (and " + strconv.Itoa(more) + " more)"
		}
		r.emitAsNotice(note.PackageDataOmitted.New("file", files, "reason", omission.Reason))
	}
}

func pythonPath() []string { return filepath.SplitList(os.Getenv("PYTHONPATH")) }

// variableMarker stands for a placeholder or a shell variable inside a command's word. No real path contains this byte.
const variableMarker = "\x00"

var (
	variablePattern = regexp.MustCompile(`\$?\{[^{}\s:]*\}|\$\w+`)
	// quotedWordPattern matches a quoted name that splitShellWords would split, such as "my script.sh".
	quotedWordPattern = regexp.MustCompile(`"[^"]+"|'[^']+'`)
	// inlineScriptFlagPattern matches an option that is followed by a script, as in sh -ec.
	inlineScriptFlagPattern = regexp.MustCompile(`^-[a-z]*c$`)
)

// commandWords returns the words of a stage's command. It appends the parts of these words that may be paths, such
// as app.toml in --config=app.toml.
func commandWords(stage *pb.Stage) []string {
	line := variablePattern.ReplaceAllString(stage.GetCommand(), variableMarker)
	if jobspec.RunsInShell(stage.GetCommandOptions()) {
		return splitShellWords(line)
	}

	words, _ := jobspec.SplitCommand(line) // ignore the error, because jobspec.Check reports a malformed command
	for i, word := range words {
		if i > 0 && inlineScriptFlagPattern.MatchString(words[i-1]) {
			words = append(words, splitShellWords(word)...)
		} else if _, value, ok := strings.Cut(word, "="); ok { // as in --config=app.toml
			words = append(words, value)
		}
	}
	return words
}

func splitShellWords(script string) []string {
	words := strings.FieldsFunc(script, func(c rune) bool { return strings.ContainsRune(" \t\n;|&()<>\"'`$={}", c) })
	for _, quoted := range quotedWordPattern.FindAllString(script, -1) {
		quoted = quoted[1 : len(quoted)-1]
		words = append(words, quoted, quoted[strings.IndexByte(quoted, '=')+1:])
	}
	return words
}

var interpreterNamePattern = regexp.MustCompile(`^((ba|da|k|z)?sh|source|[gm]?awk|python|pypy|perl|ruby|node|php|lua|julia|Rscript)[0-9.]*$`)

// interpreterScriptFiles returns the script files that a command passes to an interpreter, as in "sh job" or "python -m
// job". These files may have any extension. Modules are looked up in the given folders.
func interpreterScriptFiles(words, folders []string) (files []string) {
	awaitsScript := false // true after an interpreter's name, until the next word that is not an option
	for i, word := range words {
		switch {
		case !awaitsScript:
		case strings.HasPrefix(word, "-"):
			continue
		case words[i-1] == "-m":
			top, _, _ := strings.Cut(word, ".")
			for _, folder := range folders {
				moduleFiles := new(pyimports.FileSelector).SelectModuleFiles(filepath.Join(folder, top))
				files = append(files, pyimports.KeepPythonFiles(moduleFiles)...)
			}
		default:
			files = append(files, word)
		}
		awaitsScript = interpreterNamePattern.MatchString(filepath.Base(word))
	}
	return files
}

// pythonMainModules returns the modules that a command runs with "python -m".
func pythonMainModules(words []string) (modules []string) {
	inOptions := false // true after an interpreter's name, until the next word that is not an option
	for i, word := range words {
		if inOptions && words[i-1] == "-m" {
			modules = append(modules, word)
		}
		inOptions = inOptions && strings.HasPrefix(word, "-") || interpreterNamePattern.MatchString(filepath.Base(word))
	}
	return modules
}

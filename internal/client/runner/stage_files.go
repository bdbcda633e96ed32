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
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
)

// stageFiles are the files that a stage's program or function needs. A file may be listed twice.
type stageFiles struct {
	// sent lists the files that go to other machines, with --upload or --ssh. It omits a command's absolute paths
	// and the programs on the PATH, which each machine must provide.
	sent []string
	// code lists the programs, scripts and modules. Changes to these files matter when a job is continued.
	code []string
}

// codeFiles returns the files whose content determines what a stage does.
func codeFiles(stage *pb.Stage) []string {
	return selectStageFiles(new(outline.Selection), stage, pythonPath()).code
}

// selectStageFiles decides which files a stage needs: the files that its command or function names, and the local
// modules that these files import. It searches the given folders and the working directory for modules.
func selectStageFiles(selection *outline.Selection, stage *pb.Stage, folders []string) (files stageFiles) {
	if self, err := os.Executable(); err == nil && stage.GetFunction() != "" {
		return stageFiles{code: []string{self}}
	}
	words := commandWords(stage)
	module, _, isPython := jobspec.SplitPython(stage.GetPython())
	if isPython {
		words = []string{module}
	}
	folders = append(slices.Clip(folders), ".")
	scripts := interpreted(words, folders)
	for i, word := range slices.Concat(words, scripts) {
		if strings.Contains(word, varies) {
			continue
		}
		if program, err := exec.LookPath(word); err == nil {
			files.code = append(files.code, program)
			if i == 0 && program != word && !isPython {
				// The program is on the PATH, so ignore a local file with the same name.
				continue
			}
		}
		isLocal := isPython || !filepath.IsAbs(word)
		findImports := outline.LocalImports
		if isLocal {
			findImports = selection.LocalImports
		}
		for _, path := range append(findImports(word, folders...), word) {
			if slices.Contains(scripts, path) || jobspec.IsScript(path) {
				files.code = append(files.code, path)
			}
			if info, err := os.Stat(path); isLocal && err == nil && info.Mode().IsRegular() {
				files.sent = append(files.sent, path)
			}
		}
	}
	return files
}

// warnAboutOmissions reports the files of Python packages that the job doesn't send.
func (r *run) warnAboutOmissions(selection *outline.Selection) {
	for _, omission := range selection.Omissions {
		files := strconv.Quote(omission.Paths[0])
		if more := len(omission.Paths) - 1; more > 0 {
			files += " (and " + strconv.Itoa(more) + " more)"
		}
		r.notice(note.PackageDataOmitted.New("file", files, "reason", omission.Reason))
	}
}

func pythonPath() []string { return filepath.SplitList(os.Getenv("PYTHONPATH")) }

// varies stands for a placeholder or a shell variable inside a command's word. No real path contains this byte.
const varies = "\x00"

var (
	variable = regexp.MustCompile(`\$?\{[^{}\s:]*\}|\$\w+`)
	// quotedWord matches a quoted name that scriptWords would split, such as "my script.sh".
	quotedWord = regexp.MustCompile(`"[^"]+"|'[^']+'`)
	// scriptOption matches an option that is followed by a script, as in sh -ec.
	scriptOption = regexp.MustCompile(`^-[a-z]*c$`)
)

// commandWords returns the words of a stage's command. It appends the parts of these words that may be paths, such
// as app.toml in --config=app.toml.
func commandWords(stage *pb.Stage) []string {
	line := variable.ReplaceAllString(stage.GetCommand(), varies)
	if jobspec.HasShell(stage.GetCommandOptions()) {
		return scriptWords(line)
	}
	words, _ := jobspec.SplitCommand(line) // ignore the error, because jobspec.Check reports a malformed command
	for i, word := range words {
		if i > 0 && scriptOption.MatchString(words[i-1]) {
			words = append(words, scriptWords(word)...)
		} else if _, value, ok := strings.Cut(word, "="); ok { // as in --config=app.toml
			words = append(words, value)
		}
	}
	return words
}

func scriptWords(script string) []string {
	words := strings.FieldsFunc(script, func(c rune) bool { return strings.ContainsRune(" \t\n;|&()<>\"'`$={}", c) })
	for _, quoted := range quotedWord.FindAllString(script, -1) {
		quoted = quoted[1 : len(quoted)-1]
		words = append(words, quoted, quoted[strings.IndexByte(quoted, '=')+1:])
	}
	return words
}

var interpreter = regexp.MustCompile(`^((ba|da|k|z)?sh|source|[gm]?awk|python|pypy|perl|ruby|node|php|lua|julia|Rscript)[0-9.]*$`)

// interpreted returns the script files that a command passes to an interpreter, as in "sh job" or "python -m job".
// These files may have any extension. Modules are looked up in the given folders.
func interpreted(words, folders []string) (files []string) {
	awaitsScript := false
	for i, word := range words {
		switch {
		case !awaitsScript:
		case strings.HasPrefix(word, "-"):
			continue
		case words[i-1] == "-m":
			top, _, _ := strings.Cut(word, ".")
			for _, folder := range folders {
				files = append(files, outline.OnlyModules(new(outline.Selection).ModuleFiles(filepath.Join(folder, top)))...)
			}
		default:
			files = append(files, word)
		}
		awaitsScript = interpreter.MatchString(filepath.Base(word))
	}
	return files
}

package jobflags

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/redact"
)

// A Python function may list its packages in a pip requirements file, which each worker installs with uv. Workers don't
// have the client's files, so the job carries the text of the requirements, with all included files expanded.

// requirementsSyntax has the patterns for a line of a requirements file. All other syntax is left to uv.
type requirementsSyntax struct {
	commentPattern     *regexp.Regexp
	optionPattern      *regexp.Regexp // captures an option's name and value
	packagePathPattern *regexp.Regexp // matches a package that is given as a path or a URL, and captures that location
}

var compileRequirementsSyntax = sync.OnceValue(func() requirementsSyntax {
	return requirementsSyntax{
		commentPattern:     regexp.MustCompile(`(?m)(^|[ \t])#.*`),
		optionPattern:      regexp.MustCompile(`^(--[\w-]+|-\w)[\s=]*['"]?(.*?)['"]?$`),
		packagePathPattern: regexp.MustCompile(`^[\w.-]+\s*(?:\[.*?\])?\s*@\s*(\S+)|^(\.\S*|[^\s;]*/\S*|\S+\.(?:whl|zip|tar\.\w+|tgz|txt))(?:$|[\s;\[])`),
	}
})

// embedRequirements expands the requirements that a job file specifies.
func embedRequirements(spec *pb.JobSpec) error {
	for _, stage := range jobspec.FlattenedStages(spec) {
		options := stage.GetPythonOptions()
		if options.GetRequirements() == "" {
			continue
		}
		text, err := expandRequirements(options.GetRequirements(), ".", nil)
		if err != nil {
			return fmt.Errorf("the requirements of %s: %w", stage.GetPython(), err)
		}
		options.Requirements = text
	}
	return nil
}

// readRequirements reads and expands a requirements file. The parents are the files whose -r lines lead to it.
func readRequirements(path string, parents []string) (string, error) {
	if location.IsURL(path) {
		return "", fmt.Errorf("the requirements file %s must be local: download it", location.Redacted(path))
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	if slices.Contains(parents, absolute) {
		return "", fmt.Errorf("%s includes itself with -r", path)
	}

	text, err := readSourceFile(path)
	if err != nil {
		return "", err
	}
	if len(text) > jobspec.MaxInlineBytes || !utf8.ValidString(text) {
		return "", fmt.Errorf("%s must be UTF-8 text of at most %d bytes", path, jobspec.MaxInlineBytes)
	}
	return expandRequirements(text, filepath.Dir(path), append(parents, absolute))
}

// expandRequirements returns requirements that mean the same on every machine. It replaces each -r line with the
// content of its file, which is relative to folder, and refuses other references to local files. It also removes
// comments, so that editing one causes no new installation.
func expandRequirements(text, folder string, parents []string) (string, error) {
	syntax := compileRequirementsSyntax()
	text = syntax.commentPattern.ReplaceAllString(bom.Trim(text), "")
	text = strings.NewReplacer("\\\r\n", "", "\\\n", "").Replace(text)

	var expanded strings.Builder
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		option, value := syntax.splitLine(line)
		if err := checkRequirementPortable(option, value); err != nil {
			return "", fmt.Errorf("the line %q %w", redact.Secrets(nil).Redact(line), err)
		}
		switch {
		case option == "-r" || option == "--requirement":
			if !filepath.IsAbs(value) && !location.IsURL(value) {
				value = filepath.Join(folder, value)
			}
			included, err := readRequirements(value, parents)
			if err != nil {
				return "", err
			}
			expanded.WriteString(included)
		case line != "":
			expanded.WriteString(line + "\n")
		}
	}
	return expanded.String(), nil
}

// splitLine returns a line's option and its value. For a package, the option is empty, and the value is the package's
// path or URL, if it has one.
func (s requirementsSyntax) splitLine(line string) (option, value string) {
	if match := s.optionPattern.FindStringSubmatch(line); match != nil {
		return match[1], match[2]
	}
	if match := s.packagePathPattern.FindStringSubmatch(line); match != nil {
		return "", match[1] + match[2]
	}
	return "", ""
}

// checkRequirementPortable refuses a line, as split by splitLine, that depends on the client's files.
func checkRequirementPortable(option, value string) error {
	scheme, _, isURL := strings.Cut(value, "://")
	isRemote := isURL && !strings.HasSuffix(scheme, "file")
	isLocal := value != "" && !isRemote && !strings.HasPrefix(value, "${") // uv expands variables on the worker

	switch option {
	case "-e", "--editable":
		return errors.New("is an editable install, which workers cannot repeat; remove it, and send your own modules with the job")
	case "-c", "--constraint":
		if isLocal {
			return errors.New("names a local file of constraints, which workers don't have; apply them first with uv pip compile")
		}
	case "", "-f", "--find-links", "-i", "--index-url", "--extra-index-url":
		if isLocal {
			return errors.New("names a local path, which workers don't have; use a package's name or a URL, or -r for another requirements file")
		}
	}
	return nil
}

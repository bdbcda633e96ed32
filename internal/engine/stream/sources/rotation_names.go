package sources

import (
	"path/filepath"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/source"
)

// namesBeforeRotation returns the paths from which any kind of rotation may have derived a path, by adding text before
// or after the extension. For app-old.log.gz, they include app.log and app-old.log.
func namesBeforeRotation(path string) (paths []string) {
	folder, name := filepath.Split(path)
	_, plain := jobspec.CutCompressionSuffix(name)
	for i := 1; i < len(name); i++ {
		if !strings.ContainsRune(".-_~", rune(name[i])) {
			continue
		}
		paths = append(paths, folder+name[:i])
		if extension := filepath.Ext(plain); i < len(plain)-len(extension) {
			paths = append(paths, folder+name[:i]+extension)
		}
	}
	return paths
}

// generationPattern matches the counter or the date that a rotation adds to a log's name.
var generationPattern = regexp.MustCompile(`^[._-]([0-9][0-9T._:-]*)$`)

// logGeneration returns the counter or the date by which a path differs from the path of a log, or "" if the two are
// unrelated. The result isCertain is true if it follows the log's whole name, as in app.log.1. In contrast, app-1.log
// may as well be the log of another process.
func logGeneration(path, log string) (generation string, isCertain bool) {
	_, plain := jobspec.CutCompressionSuffix(path)
	extension := filepath.Ext(log)
	added, isAppended := strings.CutPrefix(plain, log)
	if !isAppended {
		rest, hasStem := strings.CutPrefix(plain, strings.TrimSuffix(log, extension))
		if !hasStem || !strings.HasSuffix(rest, extension) {
			return "", false
		}
		added = strings.TrimSuffix(rest, extension)
	}

	match := generationPattern.FindStringSubmatch(added)
	if match == nil {
		return "", false
	}
	return match[1], isAppended && (extension != "" || added[0] == '.')
}

// isRotationName reports whether a path is named like a rotated file of a log, as app.log.1, app-20270105.log and
// app-1.log.gz are. Names such as app-1.log and app_rejected.log are just as likely to belong to other data.
func isRotationName(path, log string) bool {
	generation, isCertain := logGeneration(path, log)
	if generation == "" {
		return false
	}
	_, plain := jobspec.CutCompressionSuffix(path)
	isDate := source.RotationSortKey(generation)[0] > 0
	return isCertain || isDate || plain != path
}

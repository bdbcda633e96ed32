package placeholder

import (
	"cmp"
	"path"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// This file computes the placeholders that describe a file. For the file logs/2030/a.csv.gz in the input folder logs,
// {name} is a.csv.gz, {stem} is a, {ext} is csv and {dir} is 2030.

var compressionSuffixPattern = regexp.MustCompile(`(?i)\.(gz|gzip|zst|zstd|bz2|xz)$`)

// SplitFileName splits a file name into its stem and its extension, including the dot. It ignores a compression
// suffix: a.csv.gz gives "a" and ".csv".
func SplitFileName(name string) (stem, extension string) {
	if plain := compressionSuffixPattern.ReplaceAllString(name, ""); plain != "" {
		name = plain
	}
	extension = path.Ext(name)
	if extension == name { // .profile has no extension
		return name, ""
	}
	return strings.TrimSuffix(name, extension), extension
}

// itemPath returns the item as a path or a URL. Several values are joined with underscores.
func (v Values) itemPath() string {
	if len(v.Columns) > 0 && !v.IsFilePath {
		return strings.Join(v.Columns, "_")
	}
	return strings.Join(v.WholeItem, "_")
}

// FileName returns the value of {name}: the last part of a path, or of a URL without its query.
func (v Values) FileName() string {
	return applyPathModifier(strings.TrimRight(location.WithoutQuery(v.itemPath()), "/"), "/")
}

// FileStem returns the value of {stem}.
func (v Values) FileStem() string {
	stem, _ := SplitFileName(v.FileName())
	return cmp.Or(v.stemOverride, stem)
}

// expandFilePlaceholder returns the value of {name}, {stem}, {ext} or {dir}.
func (v Values) expandFilePlaceholder(text string) string {
	switch _, extension := SplitFileName(v.FileName()); text {
	case "{name}":
		return v.FileName()
	case "{stem}":
		return v.FileStem()
	case "{ext}":
		return strings.TrimPrefix(extension, ".")
	}
	return v.itemDir()
}

func (v Values) itemDir() string {
	if v.IsFilePath {
		return v.Dir
	}
	return RelativeDir(v.itemPath(), "")
}

// RelativeDir returns the value of {dir} for a file: the file's directory, relative to folder. If folder is empty and
// the file is a URL, the value begins with the URL's bucket or host.
func RelativeDir(file, folder string) string {
	dir, _ := path.Split(strings.TrimRight(location.WithoutQuery(file), "/"))
	below := location.Parse(strings.TrimPrefix(dir, strings.TrimSuffix(folder, "/")))
	return strings.Trim(below.Bucket+"/"+below.Key, "/")
}

// ForProducedFile returns the values for a later invocation whose item is a file that this invocation has made. The
// columns, {#} and {dir} keep their values. {stem} also keeps its value, unless inFolder is true.
func (v Values) ForProducedFile(path string, inFolder bool) Values {
	next := Values{WholeItem: []string{path}, Columns: v.Columns, ItemNumber: v.ItemNumber, IsFilePath: true, Dir: v.itemDir()}
	if !inFolder {
		next.stemOverride = v.FileStem()
	}
	return next
}

// ExpandOutputName expands a pattern to the path of an item's output. If the item has no extension, ".{ext}" expands to
// nothing. The caller must check that the path stays inside the output folder.
func (n ColumnNames) ExpandOutputName(pattern string, v Values) string {
	w := n.parseTemplate(pattern)
	for i, p := range w.placeholders {
		switch isEmpty := p.columnIndex == fileNamePartColumn && v.expandFilePlaceholder(p.sourceText) == ""; {
		case isEmpty && p.sourceText == "{ext}": // drop the dot too
			w.placeholders[i].precedingText = strings.TrimSuffix(p.precedingText, ".")
		case isEmpty && i == 0 && strings.HasPrefix(pattern, "{dir}/"): // keep the path relative
			w.placeholders[i].precedingText = "."
		}
	}
	return path.Clean(w.replacePlaceholders(func(p placeholder) string { return strings.Join(p.rawValues(v), " ") }))
}

// ReferencedColumns returns the column that each placeholder in an output name pattern refers to. Built-in placeholders
// are reported as pathColumn.
func (n ColumnNames) ReferencedColumns(pattern string, pathColumn int) (columns []int) {
	for _, p := range n.parseTemplate(pattern).placeholders {
		if p.columnIndex < 0 {
			p.columnIndex = pathColumn
		}
		columns = append(columns, p.columnIndex)
	}
	return columns
}

package placeholder

import (
	"cmp"
	"path"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

var compressed = regexp.MustCompile(`(?i)\.(gz|gzip|zst|zstd|bz2|xz)$`)

// SplitName splits a file name into its stem and its extension, including the dot. It ignores a compression
// suffix: a.csv.gz gives "a" and ".csv".
func SplitName(name string) (stem, extension string) {
	if plain := compressed.ReplaceAllString(name, ""); plain != "" {
		name = plain
	}
	extension = path.Ext(name)
	if extension == name { // .profile has no extension
		return name, ""
	}
	return strings.TrimSuffix(name, extension), extension
}

// path returns the item as a path or a URL.
func (v Values) path() string {
	if len(v.Columns) > 0 && !v.Paths {
		return strings.Join(v.Columns, "_")
	}
	return strings.Join(v.Whole, "_")
}

// Name returns the value of {name}: the last part of a path, or of a URL without its query.
func (v Values) Name() string {
	return partOf(strings.TrimRight(location.WithoutQuery(v.path()), "/"), "/")
}

// Stem returns the value of {stem}.
func (v Values) Stem() string {
	stem, _ := SplitName(v.Name())
	return cmp.Or(v.stem, stem)
}

// fileValue returns the value of {name}, {stem}, {ext} or {dir}.
func (v Values) fileValue(text string) string {
	switch _, extension := SplitName(v.Name()); text {
	case "{name}":
		return v.Name()
	case "{stem}":
		return v.Stem()
	case "{ext}":
		return strings.TrimPrefix(extension, ".")
	}
	return v.dir()
}

func (v Values) dir() string {
	if v.Paths {
		return v.Dir
	}
	return DirOf(v.path(), "")
}

// DirOf returns the value of {dir} for a file: the file's directory, relative to folder. If folder is empty and
// the file is a URL, the value begins with the URL's bucket or host.
func DirOf(file, folder string) string {
	dir, _ := path.Split(strings.TrimRight(location.WithoutQuery(file), "/"))
	below := location.Of(strings.TrimPrefix(dir, strings.TrimSuffix(folder, "/")))
	return strings.Trim(below.Bucket+"/"+below.Key, "/")
}

// WithFile returns the values for a later invocation whose item is a file that this invocation has made. The columns, {#} and
// {dir} keep their values. {stem} also keeps its value, unless inFolder is true.
func (v Values) WithFile(path string, inFolder bool) Values {
	next := Values{Whole: []string{path}, Columns: v.Columns, Number: v.Number, Paths: true, Dir: v.dir()}
	if !inFolder {
		next.stem = v.Stem()
	}
	return next
}

// OutputName expands a pattern to the path of an item's output. If the item has no extension, ".{ext}" expands to
// nothing. The caller must check that the path stays inside the output folder.
func (n Names) OutputName(pattern string, v Values) string {
	w := n.parse(pattern)
	for i, h := range w.holes {
		switch isEmpty := h.column == ofFile && v.fileValue(h.text) == ""; {
		case isEmpty && h.text == "{ext}":
			w.holes[i].before = strings.TrimSuffix(h.before, ".")
		case isEmpty && i == 0 && strings.HasPrefix(pattern, "{dir}/"):
			w.holes[i].before = "."
		}
	}
	return path.Clean(w.fill(func(h hole) string { return strings.Join(h.texts(v), " ") }))
}

// ColumnsIn returns the column that each placeholder in an output name pattern refers to. Built-in placeholders
// are reported as pathColumn.
func (n Names) ColumnsIn(pattern string, pathColumn int) (columns []int) {
	for _, h := range n.parse(pattern).holes {
		if h.column < 0 {
			h.column = pathColumn
		}
		columns = append(columns, h.column)
	}
	return columns
}

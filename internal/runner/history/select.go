package history

import "fmt"

// Selection divides a listing. Its numbers are indexes into the listing.
type Selection struct {
	// Read are the files for the next job.
	Read []int
	// Skipped are the files that have changed, but whose earlier output can't be replaced.
	Skipped []int
}

// Select decides which of the listed files the next job reads. NameOf gives the name of a file's output, and
// is nil unless each file has its own. Select fails if a new file's output would replace that of another file.
//
// A file that is not listed stays in the history: it may be on a disk that is mounted again later.
func (h *History) Select(listed []File, nameOf func(path string) string) (s Selection, _ error) {
	added := map[string]string{} // the new files, by the names of their outputs
	for i, f := range listed {
		switch version, known := h.versions[f.Path]; {
		case !known:
			if s.Read = append(s.Read, i); nameOf != nil {
				added[nameOf(f.Path)] = f.Path
			}
		case version == f.Version:
		case nameOf != nil:
			s.Read = append(s.Read, i)
		default:
			s.Skipped = append(s.Skipped, i)
		}
	}
	if len(added) == 0 {
		return s, nil
	}
	for earlier := range h.versions {
		if path, taken := added[nameOf(earlier)]; taken {
			return s, fmt.Errorf("the output file of %s would be %s, which an earlier run has written for %s: "+
				"rename the new file, or choose an --output-name such as {dir}/{name} and "+Rebuild, path, nameOf(path), earlier)
		}
	}
	return s, nil
}

// FirstMissing returns the path of the first file that a listing lacks in that version, or "".
func FirstMissing(files, listed []File) string {
	missing := make(map[File]bool, len(files))
	for _, f := range files {
		missing[f] = true
	}
	for _, f := range listed {
		delete(missing, f)
	}
	for _, f := range files {
		if missing[f] {
			return f.Path
		}
	}
	return ""
}

// Changes names the parts of a definition that differ from those of the committed runs.
func (h *History) Changes(now Definition) (changed []string) {
	if h.Definition == (Definition{}) {
		return nil
	}
	if now.Stages != h.Definition.Stages {
		changed = append(changed, "the query or command")
	}
	if now.Sink != h.Definition.Sink {
		changed = append(changed, "the output")
	}
	if now.InputFolder != h.Definition.InputFolder && now.Sink == h.Definition.Sink {
		changed = append(changed, fmt.Sprintf("the folder that {dir} starts from (%s, now %s)", h.Definition.InputFolder, now.InputFolder))
	}
	return changed
}

// Rebuild is the advice to discard the history. It deletes data, so it must follow a harmless alternative.
const Rebuild = "build everything again with --overwrite, which deletes the earlier output"

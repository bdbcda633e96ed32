package jobspec

import "testing"

func TestOutputName(t *testing.T) {
	for _, test := range []struct{ pattern, dir, file, want string }{
		{"{stem}.txt", "", "a.html", "a.txt"},
		{"{stem}.txt", "", "a.tar.gz", "a.txt"},
		{"{stem}.{ext}", "", "log.2026.csv.zst", "log.2026.csv"},
		{"{stem}.{ext}", "", "README", "README"},
		{"{stem}.{ext}", "", "notes.gz", "notes"},
		{"{stem}-{ext}", "", "README", "README-"},
		{"{stem}.txt", "", ".profile", ".profile.txt"},
		{"{stem}.txt", "", ".gz", ".gz.txt"},
		{"{name}.txt", "x", "a.csv.gz", "a.csv.gz.txt"},
		{"{dir}/{stem}.txt", "", "a.html", "a.txt"},
		{"{dir}/{stem}.txt", "x/y", "a.html", "x/y/a.txt"},
		{"text/{dir}/{stem}.txt", "", "a.html", "text/a.txt"},
		{"{dir}/{stem}", "{name}", "{ext}.c", "{name}/{ext}"},
	} {
		if got := OutputName(test.pattern, test.dir, test.file); got != test.want {
			t.Errorf("%s of %s in %q: got %s, want %s", test.pattern, test.file, test.dir, got, test.want)
		}
	}
}

package placeholder

import (
	"os/exec"
	"strings"
	"testing"
)

func TestProgramText_AcceptsOnlyValuesThatStayData(t *testing.T) {
	const code, text, anything = "/ :", "/_:", `/_:'&;$`
	for script, accepted := range map[string]string{ // _ stands for a space that is accepted
		`sed 's/a/{}/'`: "_:", `sed -n '/{}/p'`: "_:", `sed 's|a|{}|'`: text, `sed -E 's:[:]:{}:g'`: "/_", `sed '\:{}:d'`: "/_",
		`sed 's/a\/b/c/;s/[^/]*/{}/'`: "_:", `sed '1i {}'`: text, `sed -n {}p`: code, `sed '1e echo {}'`: code, `sed 's/a/echo {}/e'`: ":",
		`sed f -i -e s/a/b/ --expression=s/a/{}/`: "_:", `sed -i '' "s/$HOME/{}/" f`: "_:", `sed ':a;/{}/ba'`: "_:",
		`awk -F , -v n=1 '$1 == "{}"' f`: text, `awk '$1 / 2 > {}'`: code, `awk '{ n++ } /{}/'`: "_:", `gawk -i inplace '$1 ~ /"/ && {}'`: code,
		`perl -lne 'print "{}"'`: text, `perl -e 1 -e'print {}'`: code, `perl -pi -e 's/a/{}/'`: "_:", `perl -pe 's(a) :{}:'`: "/_",
		`perl -ne 'print if /{}/'`: "_:", `perl -e '$s / 2; $" = $h{s} // {}'`: code, `perl -pe 's/a/{}/e'`: ":", `perl -e 'qx(ls {})'`: code,
		`python3 -c 'print({})'`: code, `timeout 5 /bin/python3.12 -W error -uc "open('{}')"`: text,
		`python3 -c 'print("""a " {}""")'`: text, `python3 -c 'print("", "\"", {})'`: code,
		`sh -c "echo \$(sed 's/a/b/')"; cat f | sed s/a/{}/`: "_:", `x={}; y="$x"; sed "s/a/${y}/"`: "_:", `ssh host "sed s/a/{}/"`: ":",
		`perl -fe 'print {}'`: code, `perl -ce 'print {}'`: code, `perl -Ue 'print {}'`: code, `sed -e p --expr=s/a/{}/`: "_:",

		`x={}; sed "s/a/${x%.txt}/"`: "_:", `x={}; sed "s/a/${x:-none}/"`: "_:", `sed "s/a/${x:-{}}/"`: "_:",
		`for x in b {}; do sed "s/a/$x/"; done`: "_:", `f() { sed "s/a/$1/"; }; g() { f "$2"; }; g b {}`: "_:",
		`f() { sed "s/a/$x/"; }; x={}; f`: "_:", `set -- {}; sed "s/a/$*/"`: "_:", `set -- b {}; shift; sed "s/a/$1/"`: "_:",
		`x={}; [ -n "$x" ] || x=b; sed "s/a/$x/"`: "_:", `sed "s/a/$(echo {})/"`: "_:", `set -- {}; for x; do sed "s/a/$x/"; done`: "_:",
		`sed "s/a/$(basename {})/" {}`: text, `x={}; x=${x##*/}; sed "s/a/$x/"`: text, `sed "s/a/$(echo {} | tr / _)/"`: text,
		`echo {} | while read -r x; do sed "s/a/$x/"; done`: text, `f() { basename "$1"; }; sed "s/a/$(f {})/"`: text,

		`n=$(grep -c a {}); awk "BEGIN { print $n }"`: anything, `sed "s/a/$(ls {} | wc -l)$HOME/" {}`: anything,
		`for i in 1 2; do sed -n "${i}p" {}; done`: anything, `f() { sed -n "$1p" "$2"; f; }; f 1 {}`: anything,
		`f() { sed "$@"; }; f s/a/b/ {}`: anything, `x={}; sed "s/a/${#x}${x:+b}/"`: anything,
		`python3 -c 'print(1)' {} a/{}`: anything, `python3 -c {}`: anything, `python3 job.py -c a/{}`: anything,
		`python3 -m job -c a/{}`: anything, `python3 -c 'print({{}}, {#})' {}`: anything, `awk -v x={} '{print x}' a/{}`: anything,
		`awk --assign x={} 1`: anything, `awk -f job.awk a/{}`: anything, `sed -e s/a/b/ -- a/{}`: anything, `sed -nfjob.sed a/{}`: anything,
		`sed s/a/b/ a/{} >{}.txt`: anything, `perl job.pl -e a/{}`: anything, `echo sed a/{}`: anything, `sed -n 1p; cat a/{}`: anything,
		`n=$(wc -l <{}); awk "NR < $n" {}`: anything,
	} {
		for _, c := range `/ :'&;$é7.-` {
			want := strings.ContainsRune(strings.ReplaceAll(strings.ReplaceAll(accepted, " ", ""), "_", " ")+"é7.-", c)
			if _, err := scriptArgvFor("dash", script, "a"+string(c)+"_b"); (err == nil) != want {
				t.Errorf("%s with %q: got the error %v", script, c, err)
			}
		}
	}
}

func TestProgramText_ChecksParametersAndJoinedColumns(t *testing.T) {
	values := Values{WholeItem: []string{"a&b"}}
	if _, err := expandArgv([]string{"sh", "-c", `sed "s/a/$1/"`, "sh", "{}"}, false, nil, values); err == nil {
		t.Error("a parameter can change the program")
	}
	values.WholeItem = []string{"import", "this"}
	if _, err := expandArgv([]string{"python3", "-c", "x = 1; {}"}, false, nil, values); err == nil {
		t.Error("two columns can form a statement")
	}
}

func TestProgramText_SearchEndsForHugeCommands(t *testing.T) {
	for _, start := range []string{strings.Repeat("x=$x$x; ", 100), strings.Repeat("eval ", 10_000), strings.Repeat("sed ", 20_000),
		strings.Repeat(`set -- "$@" "$@" a; `, 100)} {
		if _, err := scriptArgvFor("dash", "x=a; "+start+"echo {}", "a"); err != nil {
			t.Error(err)
		}
	}
}

func TestSafeExamples_PassTheValueAsData(t *testing.T) {
	const value = `-it's "a/b" $(c)`
	for _, in := range interpreters {
		if _, err := exec.LookPath(strings.Fields(in.safeExample)[0]); err != nil {
			continue
		}
		argv, err := scriptArgvFor("sh", "echo old | "+in.safeExample, value)
		if err != nil {
			t.Fatalf("%s is not accepted: %v", in.safeExample, err)
		}
		if got, err := exec.Command(argv[0], argv[1:]...).Output(); strings.TrimSpace(string(got)) != value {
			t.Errorf("%s: got %q, %v", in.safeExample, got, err)
		}
	}
}

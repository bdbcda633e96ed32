package cli

import (
	"encoding/json"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestConfig_ShowsEffectiveSettingsAndOrigins(t *testing.T) {
	w := newWorkspace(t, map[string]string{
		"config/millrace/config.yaml": "worker:\n  slots: 3\n  join: [a:1]\nlog: debug\n",
		"other.yaml":                  "worker: {slots: 4}\n",
		"json.yaml":                   "worker: {log-format: json}\n",
		"bad.yaml":                    "wroker: {slots: 4}\nslots: x\n",
	})
	read := func(env []string, args ...string) map[string]settingJSON {
		cmd := w.newCommand(append(args, "--json")...)
		cmd.Env = append(cmd.Env, env...)
		got := w.runToExit(cmd)
		var list []settingJSON
		if err := json.Unmarshal([]byte(got.stdout), &list); err != nil {
			t.Fatalf("%v: %+v", err, got)
		}
		all := map[string]settingJSON{}
		for _, s := range list {
			all[s.Name] = s
		}
		return all
	}
	file := filepath.Join(w.dir, "config", "millrace", "config.yaml")
	for _, test := range []struct {
		env  []string
		args []string
		want settingJSON
	}{
		{nil, nil, settingJSON{"", "slots", "3", "file", file + ":2"}},
		{[]string{"MILLRACE_SLOTS=5"}, nil, settingJSON{"", "slots", "5", "environment", "MILLRACE_SLOTS"}},
		{[]string{"MILLRACE_SLOTS=5"}, []string{"--slots", "6"}, settingJSON{"", "slots", "6", "flag", ""}},
		{nil, []string{"--config", "other.yaml"}, settingJSON{"", "slots", "4", "file", "other.yaml:1"}},
		{[]string{"MILLRACE_CONFIG=other.yaml"}, nil, settingJSON{"", "slots", "4", "file", "other.yaml:1"}},
		{nil, nil, settingJSON{"", "log", "debug", "file", file + ":4"}},
		{nil, nil, settingJSON{"", "drain-within", "30s", "default", ""}},
		{nil, nil, settingJSON{"", "temp-dir", w.tempDir, "default", ""}},
	} {
		if got := read(test.env, append([]string{"config", "worker"}, test.args...)...)[test.want.Name]; got != test.want {
			t.Errorf("%v %v: %+v, want %+v", test.env, test.args, got, test.want)
		}
	}
	both := w.run("", "config")
	for _, line := range []string{`coordinator +gossip +127\.0\.0\.1:7401 +default`, `worker +slots +3 +file `, `coordinator +log +debug +file `, `run +slots +\d+ `} {
		if !regexp.MustCompile(`(?m)^` + line).MatchString(both.stdout) {
			t.Errorf("%s is not in:\n%s", line, both.stdout)
		}
	}
	if got := read(nil, "config", "--config", "json.yaml")["log-format"]; got != (settingJSON{"run", "log-format", "text", "default", ""}) {
		t.Errorf("another command's setting applies: %+v", got)
	}
	if all := read(nil, "config"); all["slots"].Command != "run" || all["user"].Command != "submit" {
		t.Errorf("%+v", all)
	}
	w.want(w.run("", "list", "--config", "bad.yaml"), 2, "", "bad.yaml:1:1: wroker is not a setting", "bad.yaml:2:1: slots can't be used")
	w.want(w.run("", "list", "--config", "none.yaml"), 2, "", "none.yaml")
	cmd := w.newCommand("config", "worker")
	cmd.Env = append(cmd.Env, "MILLRACE_SLOT=3", "MILLRACE_PORT=tcp://10.0.0.1:7400")
	got := w.runToExit(cmd)
	if strings.Contains(got.stderr, "MILLRACE_PORT") {
		t.Errorf("a variable of Kubernetes causes a warning: %+v", got)
	}
	if !strings.Contains(got.stderr, `MILLRACE_SLOT is not a setting: did you mean "MILLRACE_SLOTS"?`) || !strings.Contains(got.stdout, file) {
		t.Errorf("%+v", got)
	}
}

func TestConfig_RecognizesKubernetesServiceEnvVars(t *testing.T) {
	for variable, want := range map[string]bool{
		"PORT=tcp://10.0.0.1:7400": true, "SERVICE_HOST=10.0.0.1": true, "SERVICE_PORT=7400": true, "SERVICE_PORT_GRPC=7400": true,
		"PORT_7400_TCP_ADDR=10.0.0.1": true, "COORDINATOR_PORT_7401_UDP=udp://10.0.0.1:7401": true, "PORT=7400": false,
	} {
		if kubernetesServiceEnvPattern.MatchString("MILLRACE_"+variable) != want {
			t.Errorf("%s: want %t", variable, want)
		}
	}
}

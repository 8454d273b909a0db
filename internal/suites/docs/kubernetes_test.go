package docs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

const manifests = "../../../deploy/kubernetes.yaml"

// TestManifests checks that the manifests are valid, by decoding them with the types of the Kubernetes API.
func TestManifests(t *testing.T) {
	t.Parallel()
	need.Night(t, "it compiles Kubernetes' API")
	admit.Test(t, admit.Build)
	out, err := exec.CommandContext(t.Context(), "go", "run", "-C", "../../../internal/tools/manifests", ".",
		manifests).CombinedOutput() // this relative path is also valid from the tool's directory
	if err != nil {
		t.Errorf("the check of the manifests failed: %v: %s", err, out)
	}
}

// manifest has the fields of a manifest that the tests need.
type manifest struct {
	Kind     string
	Metadata struct{ Name string }
	Spec     struct {
		ClusterIP   string `yaml:"clusterIP"`
		ServiceName string `yaml:"serviceName"`
		Replicas    int
		Ordinals    struct{ Start int }
		Template    struct {
			Spec struct{ Containers []container }
		}
	}
}

type container struct {
	Args []string
	Env  []struct {
		Name, Value string
		ValueFrom   struct {
			FieldRef struct {
				FieldPath string `yaml:"fieldPath"`
			} `yaml:"fieldRef"`
		} `yaml:"valueFrom"`
	}
	Ports []struct {
		Name          string
		ContainerPort int `yaml:"containerPort"`
	}
	StartupProbe   probe `yaml:"startupProbe"`
	ReadinessProbe probe `yaml:"readinessProbe"`
	LivenessProbe  probe `yaml:"livenessProbe"`
	Lifecycle      struct {
		PreStop probe `yaml:"preStop"`
	}
}

type probe struct {
	Exec    struct{ Command []string }
	HTTPGet struct{ Port, Path string } `yaml:"httpGet"`
}

// request returns a command that runs an HTTP probe against a pod, as the kubelet does.
func (c *container) request(t *testing.T, p probe, host string) string {
	t.Helper()
	for _, port := range c.Ports {
		if port.Name == p.HTTPGet.Port {
			return fmt.Sprintf("curl --noproxy '*' -fsS 'http://%s:%d%s'", host, port.ContainerPort, p.HTTPGet.Path)
		}
	}
	t.Fatalf("the container has no port %q", p.HTTPGet.Port)
	return ""
}

// environment returns the variables that Kubernetes sets for the container in a pod: those in the manifest, and the
// address of the Service.
func (c *container) environment(t *testing.T, ordinal int) (all []string) {
	t.Helper()
	known := map[string]string{}
	for _, v := range c.Env {
		switch v.ValueFrom.FieldRef.FieldPath {
		case "":
		case "metadata.labels['apps.kubernetes.io/pod-index']":
			v.Value = fmt.Sprint(ordinal)
		default:
			t.Fatalf("%s comes from the unknown field %s", v.Name, v.ValueFrom.FieldRef.FieldPath)
		}
		known[v.Name] = regexp.MustCompile(`\$\((\w+)\)`).ReplaceAllStringFunc(v.Value, func(name string) string {
			return known[name[2:len(name)-1]]
		})
		all = append(all, v.Name+"="+known[v.Name])
	}
	return append(all, "RAFTPROXY_SERVICE_HOST=10.96.3.7", "RAFTPROXY_SERVICE_PORT=6432",
		"RAFTPROXY_SERVICE_PORT_POSTGRES=6432", "RAFTPROXY_PORT=tcp://10.96.3.7:6432",
		"RAFTPROXY_PORT_6432_TCP=tcp://10.96.3.7:6432", "RAFTPROXY_PORT_6432_TCP_PROTO=tcp",
		"RAFTPROXY_PORT_6432_TCP_PORT=6432", "RAFTPROXY_PORT_6432_TCP_ADDR=10.96.3.7")
}

func readManifests(t *testing.T) map[string]manifest {
	t.Helper()
	b, err := os.ReadFile(manifests)
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]manifest{}
	for d := yaml.NewDecoder(bytes.NewReader(b)); ; {
		var m manifest
		if err := d.Decode(&m); errors.Is(err, io.EOF) {
			return all
		} else if err != nil {
			t.Fatal(err)
		}
		all[m.Kind+"/"+m.Metadata.Name] = m
	}
}

// TestKubernetes checks the manifest's command and probes without a cluster. It runs them on machines that have the
// names, the user and the environment of the pods. The nightly tests in package kubernetes use a real cluster.
func TestKubernetes(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "curl")

	all := readManifests(t)
	set := all["StatefulSet/raftproxy"].Spec
	if service := all["Service/"+set.ServiceName].Spec; service.ClusterIP != "None" {
		t.Errorf("the pods have no DNS names: %+v", service)
	}
	c := set.Template.Spec.Containers[0]

	machines := newMachines(t, set.Replicas)
	names := ""
	for i := range machines {
		name := fmt.Sprintf("raftproxy-%d", set.Ordinals.Start+i)
		if _, found := all["Service/"+name]; !found {
			t.Errorf("the pod %s has no Service", name)
		}
		names += fmt.Sprintf("10.0.0.%d %s\n", i+1, name)
	}
	machines[0].run(t, "raftproxy() { bin/raftproxy \"$@\"; }; "+
		certificates(t)+"\nfor n in 1 2 3; do mkdir -p /mnt/db$n/certs; cp members/* /mnt/db$n/certs; done")

	pod := func(i int, command string) string { // pod wraps a command so that it runs as the image's user
		quoted := "'" + strings.Join(c.environment(t, set.Ordinals.Start+i), "' '") + "'"
		return "env -i PATH=/opt/raftproxy/bin " + quoted +
			" /usr/bin/setpriv --reuid 65532 --regid 65532 --clear-groups --bounding-set -all --no-new-privs " + command
	}

	for i, m := range machines {
		m.run(t, fmt.Sprintf("cat >>/etc/hosts <<'END'\n%s127.0.0.1 postgres\nEND\n"+
			"ln -s /etc/raftproxy/certs /certs; chgrp 65532 /certs/*; chmod 440 /certs/*\n", names)+
			"install -d -o 65532 /var/lib/raftproxy\n"+pod(i, "raftproxy "+strings.Join(c.Args, " "))+
			" >/var/log/raftproxy.log 2>&1 &\necho $! >/run/raftproxy.pid")
	}

	for i, m := range machines {
		for _, p := range []probe{c.StartupProbe, c.ReadinessProbe, c.LivenessProbe} {
			request := c.request(t, p, fmt.Sprintf("10.0.0.%d", i+1))
			said := m.run(t, "for i in $(seq 90); do "+request+" >/tmp/said 2>&1 && echo passed && break; sleep 1; done")
			if strings.TrimSpace(said) != "passed" {
				t.Fatalf("%s fails:\n%s", request, m.run(t, "cat /tmp/said; tail -n 20 /var/log/raftproxy.log"))
			}
		}
	}

	const client = "PGPASSWORD=secret psql -h raftproxy-%d -p 6432 -U app postgres -Atc " +
		"\"SELECT raftable('k'%s)\""
	for _, m := range machines {
		m.run(t, `runuser -u postgres -- psql -c "CREATE ROLE app LOGIN PASSWORD 'secret'"`)
	}
	machines[0].run(t, fmt.Sprintf(client, 2, ", 'v'"))
	if said := machines[1].run(t, fmt.Sprintf(client, 3, ", timeout_ms => 60000")); strings.TrimSpace(said) != "v" {
		t.Errorf("another pod has %q, want v", said)
	}

	// The preStop hook lets a pod stop while the other pods are up. If another pod is down, the hook waits.
	stop := strings.Join(c.Lifecycle.PreStop.Exec.Command, " ")
	machines[1].run(t, pod(1, stop))
	machines[0].run(t, "kill -KILL $(cat /run/raftproxy.pid)")
	said := machines[1].run(t, "while "+pod(1, strings.Replace(stop, "10m", "1s", 1))+
		" 2>/tmp/said; do :; done; cat /tmp/said")
	if !strings.Contains(said, "the group needs this node") {
		t.Errorf("a pod that the group needs may stop: %s", said)
	}

	// Without a quorum, the node still forwards SQL to PostgreSQL.
	machines[1].run(t, "kill -KILL $(cat /run/raftproxy.pid)")
	last := machines[2]
	last.run(t, "while "+c.request(t, c.StartupProbe, "10.0.0.3")+"; do sleep 0.2; done 2>/dev/null")
	last.run(t, c.request(t, c.ReadinessProbe, "10.0.0.3")+"; "+c.request(t, c.LivenessProbe, "10.0.0.3"))
}

// certificates returns the commands in the docs that create the certificates.
func certificates(t *testing.T) string {
	t.Helper()
	for _, block := range shellBlocks(t, "../../../docs/kubernetes.md") {
		if strings.Contains(block, "raftproxy certs") {
			return regexp.MustCompile(`(?m)^kubectl .*\n`).ReplaceAllString(block, "")
		}
	}
	t.Fatal("the page has no commands that create certificates")
	return ""
}

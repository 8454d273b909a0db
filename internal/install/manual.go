package install

// Repository is the address of the project's files, including the manual.
const Repository = "https://github.com/raftproxy/raftproxy/blob/main/"

// The procedures to which the messages lead.
const (
	addressSteps = Repository + "docs/machines.md#change-an-address"
	removalSteps = Repository + "docs/machines.md#remove-a-machine"
	SecretsSteps = Repository + "docs/machines.md#replace-all-secrets"
)

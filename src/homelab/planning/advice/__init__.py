"""Works out the steps that a message asks the owner to take by hand."""

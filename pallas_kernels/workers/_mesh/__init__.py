"""Running a function on each worker, on any mesh, and where its arrays lie."""
